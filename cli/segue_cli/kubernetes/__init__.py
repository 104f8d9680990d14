"""Reach a cluster in Kubernetes through the user's kubeconfig, for the option `--namespace`.

`kubectl` runs that program, `forward` keeps a loopback port connected to a service's pods, and `connection` gives the
commands their addresses and credentials. `certificate` reads the client certificate from its Secret, and `keys` edits
the Secret with the API keys.
"""
