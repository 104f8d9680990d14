"""The router's gRPC API (router.proto).

`attach` serves the ingresses' tunnels. `servicer` serves the other RPCs, using `views` to build status responses. Both
submit generation requests through `requests`, which returns each request's output to its submitter.
`pool_admin` serves the RPCs with which operators inspect and change the tunnel pool.
"""
