"""The child processes that run one model's tokenizer and chat template, which are untrusted.

A crafted tokenizer.json can make the Rust library loop, panic or abort, and Jinja's sandbox limits neither time nor
memory. Only a process can be stopped in all of these cases. `isolated_tokenizer` is the client of these processes.

The first process is a fork server. Its stdin is a socket, from which it reads the model's bundle. It loads the
tokenizer, and replies with its metadata. For each socket that it is sent afterwards, it forks a step process.

A step process runs steps in order. A step that exceeds a limit ends only its own process, and the next fork need not
load the files again.

Each message is a length and then the data. A reply is a pickled result or exception. Each process ends when its socket
is closed.
"""

from __future__ import annotations

import gc
import os
import pickle
import resource
import signal
import socket
import struct
import sys
from contextlib import suppress

from segue import portability
from segue.models.bundle import unpack
from segue.models.errors import ModelError
from segue.service.malloc import keep_freed_memory
from segue_ingress.child_process import limit_cpu
from segue_ingress.errors import ApiError, abbreviate
from segue_ingress.templates.jinja import TemplateRenderError
from segue_ingress.templates.model_files import BundleError, parse_model_files
from segue_ingress.tokenizing.chat_prompt import NoChatTemplateError
from segue_ingress.tokenizing.tokenizer import LocalTokenizer

LENGTH = struct.Struct("!Q")  # The number of bytes in the message that follows.
LOAD_MEMORY_BYTES = 1 << 30
STEP_MEMORY_BYTES = 256 << 20
_MAX_METADATA_BYTES = 16 << 20  # The ingress keeps it in memory. A vocabulary of 262,144 tokens needs 3 MB.
_MAX_REPLY_BYTES = 96 << 20


def _load(control: socket.socket, cpu_s: float) -> LocalTokenizer | None:
    """Load the bundle, and reply with its metadata and this process's resident bytes.

    If loading fails, reply with the error and return None.
    """
    _limit_memory(LOAD_MEMORY_BYTES)
    limit_cpu(cpu_s)
    try:
        tokenizer = LocalTokenizer(parse_model_files(unpack(_receive(control))))
        portability.release_freed_memory()  # Most of the memory held the parsed JSON.
        metadata = tokenizer.metadata()
        resident_bytes, _ = portability.process_memory()
        reply = _dump((metadata, resident_bytes), _MAX_METADATA_BYTES)
    except BaseException as error:  # A panic in Rust is not an `Exception`.
        expected = isinstance(error, ModelError | BundleError)
        _send(control, pickle.dumps(BundleError(abbreviate(str(error) if expected else repr(error), 600))))
        return None
    limit_cpu(0)
    _send(control, reply)
    return tokenizer


def _run_steps(tokenizer: LocalTokenizer, connection: socket.socket) -> None:
    _limit_memory(STEP_MEMORY_BYTES)
    _send(connection, b"")  # Tells the ingress that this process has started.
    while True:
        _send(connection, _run_step(tokenizer, _receive(connection)))


def _run_step(tokenizer: LocalTokenizer, request: bytearray) -> bytes:
    cpu_s, step, arguments = pickle.loads(request)  # noqa: S301  (written by the ingress)
    request.clear()  # Its memory counts towards the step's limit.
    limit_cpu(cpu_s)
    try:
        return _dump(step(tokenizer, *arguments), _MAX_REPLY_BYTES)
    except (ApiError, NoChatTemplateError, TemplateRenderError) as error:  # These describe the client's request.
        return pickle.dumps(error)
    except BaseException as error:
        return pickle.dumps(BundleError(abbreviate(repr(error))))
    finally:
        limit_cpu(0)


def _dump(value: object, max_bytes: int) -> bytes:
    data = pickle.dumps(value)
    if len(data) > max_bytes:
        raise BundleError(f"the result has {len(data)} bytes and the limit is {max_bytes}")
    return data


def _send(connection: socket.socket, data: bytes) -> None:
    connection.sendall(LENGTH.pack(len(data)) + data)


def _receive(connection: socket.socket) -> bytearray:
    (length,) = LENGTH.unpack(_read_exactly(connection, LENGTH.size))
    return _read_exactly(connection, length)


def _read_exactly(connection: socket.socket, length: int) -> bytearray:
    data = bytearray(length)
    position = 0
    while position < length:
        received = connection.recv_into(memoryview(data)[position:])
        if not received:
            raise EOFError
        position += received
    return data


def _limit_memory(further_bytes: int) -> None:
    _, allocated_bytes = portability.process_memory()
    portability.limit_memory(allocated_bytes + further_bytes)


def _main(load_cpu_s: float) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    portability.maximize_oom_score()  # The kernel must end this process before the ingress.
    # Steps reuse freed buffers to avoid page faults. `_load` still releases its own once, because no step needs them.
    keep_freed_memory()
    control = socket.socket(fileno=0)
    tokenizer = _load(control, load_cpu_s)
    if tokenizer is None:
        return

    gc.freeze()  # A collection in a child would copy the memory that it shares with this process.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel reaps the children.
    while True:
        _, descriptors, _, _ = socket.recv_fds(control, bufsize=1, maxfds=1)
        if not descriptors:  # The ingress has closed the socket.
            break
        with socket.socket(fileno=descriptors[0]) as connection:
            if os.fork() == 0:
                try:
                    control.close()
                    _run_steps(tokenizer, connection)
                finally:
                    os._exit(0)

    with suppress(ChildProcessError):
        os.wait()  # In a container, nothing would reap children that outlive this process.


if __name__ == "__main__":
    _main(float(sys.argv[1]))
