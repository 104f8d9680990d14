"""HTTP transport of the ingress, independent of any particular route.

`server` runs uvicorn with the limits of `connection`. `endpoint` wraps each route's handler with admission, tracing
and error handling. It reads requests through `request_body` and `json_limits`, and writes through `responses`.
"""
