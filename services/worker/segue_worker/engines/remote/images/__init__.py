"""Images in front of a vLLM server (docs/api/images.md, "On the remote engine").

vLLM's completions API takes no images, so a prompt that has any goes to its generate API. The worker replaces each
image's span with the model's marker, and lists the files. The server then expands each marker to the image's tokens:

    from the ingress   Look: [302 placeholder ids] What is it?
    to the server      Look: <|vision_start|><|image_pad|><|vision_end|> What is it?      and the image's file

- `probe` derives the model's rule for images at startup, and compares it with the server.
- `sender` checks a job's images, and sends the files that the server lacks.
- `generate_api` translates between the two APIs.
"""
