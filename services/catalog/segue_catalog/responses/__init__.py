"""The responses of `/v1/responses`.

- `store`: one object in the bucket for each response.
- `background`: the calls with which ingresses run and read background responses.
- `journals`: the objects that hold the tokens of running background responses.
"""
