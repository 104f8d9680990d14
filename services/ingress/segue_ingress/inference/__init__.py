"""One kind of request and one kind of output behind all of the ingress's APIs.

An API adapter translates its body to a `request`, passes it to `generation`, and translates the `events` back.

- `generation` prepares and runs a request with the dependencies in `context`. It uses the modules below.
- `image_intake` stores each image or replaces it with a note, and `prompts` tokenizes the input.
- `output_plan` derives the answer's expected shape from the request and the chat template.
- `router_request` applies the defaults and builds the request that routers and workers receive.
- `task_admission` keeps the last slots and memory for agents' running tasks.
- `choice_slots` limits how many choices run at once.
- `choice_output` turns the tokens of one choice into events, whatever their source and batching.
- `strict_calls` retracts a call whose arguments do not match a strict tool's schema.
- `custom_calls` holds the call of a custom tool back until it is whole.
- `thinking` decides when a thinking budget ends the reasoning.
- `serving_details` reports workers, cache reuse and timings.
- `demand` counts each model's requests for an autoscaler.
- `tracing` describes the request in a span.

Adapters use `packed_reasoning` to carry reasoning through clients that do not keep its text.
"""
