"""HTTP transport of the ingress, independent of any particular route.

- `endpoint` wraps each route's handler with tracing, error handling and the request's resources. Start here.
- `server` runs uvicorn, with the limits of `connection`.
- `request_body` reads a body, and `json_limits` measures it before it is parsed.
- `fields` validates the body, and `omissions` leaves out the parts that the model cannot use.
- `content_parts` tells text, data and media apart in a message's content.
- `validation_errors` words the 400 for an invalid body, and `ignored_fields` names the parts that have no effect.
- `responses` writes JSON and server-sent events, and `write_batch` saves system calls for them.
- `request_log` writes each request's log line.
- `routes` declares an API's operations, and derives the OpenAPI document.
"""
