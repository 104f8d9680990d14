"""Enforce mutual TLS and the policy in `segue.service.access`.

`tls_files` loads, checks and reloads a certificate, and `reloading_channel` moves a client's new calls to a renewed
one. `interceptor` authorizes each call at the server.
"""
