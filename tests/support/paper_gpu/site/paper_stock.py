"""Run the engine core of `vllm serve MODEL FLAGS...` without Segue, and without vLLM's HTTP server.

The standard input has a request in each line of JSON. The output's first line is the error of the start, or null. Each
further line has the new tokens of one step.
"""

from __future__ import annotations

import json
import os
import queue
import sys
import threading
from typing import Any

from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor
from vllm.v1.request import Request


def start(model: str, *flags: str) -> Any:
    # Segue loads no vision encoder either, so both sides have the same weights.
    arguments = ["--model", model, "--language-model-only", "--structured-outputs-config.backend=guidance", *flags]
    parsed = AsyncEngineArgs.add_cli_args(FlexibleArgumentParser()).parse_args(arguments)
    config = AsyncEngineArgs.from_cli_args(parsed).create_engine_config(UsageContext.OPENAI_API_SERVER)
    return EngineCore(config, Executor.get_class(config), False)


def add_request(core: Any, name: str, tokens: list[int], max_tokens: int, stop_token: int, grammar: str) -> None:
    parameters = SamplingParams(max_tokens=max_tokens, stop_token_ids=[stop_token])
    if grammar:
        parameters.structured_outputs = StructuredOutputsParams(grammar=grammar)
        parameters.structured_outputs._backend = "guidance"  # The library that Segue uses too.
    request = Request(name, tokens, parameters, None, block_hasher=core.request_block_hasher)
    if grammar:
        core.structured_output_manager.grammar_init(request)
    core.add_request(request)


def main() -> None:
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # vLLM logs to the standard output.
    try:
        core = start(*sys.argv[1:])
    except Exception as error:
        print(json.dumps(str(error)), file=answers)
        raise
    print("null", file=answers)
    requests: queue.SimpleQueue[list[Any]] = queue.SimpleQueue()

    def read_requests() -> None:
        for line in os.fdopen(0):
            requests.put(json.loads(line))
        os._exit(0)

    threading.Thread(target=read_requests).start()
    while True:
        while not (requests.empty() and (core.scheduler.has_requests() or core.batch_queue)):
            add_request(core, *requests.get())
        by_client, executed = core.step_fn()
        core.post_step(executed)
        outputs = [output for batch in (by_client or {}).values() for output in batch.outputs]
        if outputs:
            print(json.dumps([(out.request_id, out.new_token_ids, out.finished) for out in outputs]), file=answers)


if __name__ == "__main__":
    main()
