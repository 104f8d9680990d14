"""Run kubectl in one namespace, for the option `--namespace` and for `segue secrets`.

`Kubectl.run` and the methods built on it block, and let kubectl use the terminal for a login. The asynchronous methods
are for long-running work in the background, and never use the terminal.

The values of Secrets pass through pipes, and never appear in a command line.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import cached_property, partial

from segue import portability
from segue.secrets.definitions import Manifest, Secret
from segue.supervision import run_to_completion
from segue_cli.embedded.binaries import KUBECTL, BinaryNotFoundError, find

TIMEOUT_S = 120.0

# A shell script that runs a command until our pipe to its standard input is closed. The kernel closes the pipe even if
# this process gets `kill -9`, on any operating system. Killing the group also ends the children of a kubectl wrapper.
_UNTIL_INPUT_CLOSES = (
    "exec 3<&0; "  # Keep the pipe as descriptor 3.
    "(read _ <&3; kill -KILL 0) >/dev/null 2>&1 & "  # In the background, wait for its end, and kill the process group.
    'exec "$@" </dev/null 3<&-'  # Become the command, without the pipe.
)


class KubernetesError(Exception):
    """A step in Kubernetes has failed. The message is one line, and includes the remedy."""


class ForbiddenError(KubernetesError):
    """The user lacks a permission."""


class ConflictError(KubernetesError):
    """An object has changed since it was read."""


class Kubectl:
    """Runs kubectl in `namespace` and `context`. Every method may raise `KubernetesError`.

    If `context` is None, all calls use the context that is current at the first one. A later
    `kubectl config use-context` thus cannot move a running command to another cluster.
    """

    def __init__(self, namespace: str, context: str | None) -> None:
        self.namespace = namespace
        self._context = context

    def run(self, *arguments: str, document: Manifest | None = None) -> str:
        """Run kubectl to its end with `document` as its input, and return its output. It may ask the user to log in."""
        return _run([*self._command, *arguments], document)

    def get(self, kind: str, name: str) -> Manifest | None:
        """Return an object, or None if it does not exist."""
        output = self.run("get", kind, name, "--ignore-not-found", "--output=json")
        return json.loads(output) if output else None

    def require(self, kind: str, name: str, remedy: str) -> Manifest:
        """Return an object. If it is missing from an existing installation, the error gives `remedy`."""
        found = self.get(kind, name)
        if found is None:
            self.check_installation()
            raise KubernetesError(f"namespace {self.namespace} has no {kind} {name}: {remedy}")
        return found

    def check_installation(self) -> None:
        """Raise an error if the namespace is missing or has no Segue, as far as the user is allowed to find out."""
        remedy = "check -n and --context; `kubectl get services -A -l app.kubernetes.io/part-of=segue` finds Segue"
        with suppress(ForbiddenError):
            if self.get("namespace", self.namespace) is None:
                raise KubernetesError(f"there is no namespace {self.namespace}: {remedy}")
        with suppress(ForbiddenError):
            if self.get("service", "segue-catalog") is None:
                raise KubernetesError(f"Segue is not installed in namespace {self.namespace}: {remedy}")

    @asynccontextmanager
    async def start(self, *arguments: str) -> AsyncIterator[asyncio.StreamReader]:
        """Run kubectl until the context or this process ends, and yield its output, which includes its errors."""
        async with self._process(arguments, stderr=subprocess.STDOUT) as process:
            assert process.stdout is not None
            yield process.stdout

    async def get_in_background(self, *arguments: str) -> Manifest:
        """Return the JSON output of `kubectl get`. Unlike `run`, this never uses the terminal."""
        async with self._process(("get", *arguments, "--output=json"), stderr=subprocess.PIPE) as process:
            assert process.stdout is not None and process.stderr is not None
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    output, errors = await asyncio.gather(process.stdout.read(), process.stderr.read())
            except TimeoutError:
                raise timed_out() from None

        # Leaving `_process` may have killed kubectl just before its own exit, so the exit code cannot be trusted.
        document: Manifest = {}
        with suppress(ValueError):
            document = json.loads(output)
        # After a failed listing, kubectl still prints an empty list.
        listing_failed = document.get("items") == [] and bool(errors)
        if not document or listing_failed:
            raise failure(errors.decode(errors="replace"))
        return document

    @asynccontextmanager
    async def _process(self, arguments: tuple[str, ...], stderr: int) -> AsyncIterator[asyncio.subprocess.Process]:
        """Start kubectl, and kill it when the context ends."""
        try:
            process = await asyncio.create_subprocess_exec(
                *("/bin/sh", "-c", _UNTIL_INPUT_CLOSES, "sh", *self._command, *arguments),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                start_new_session=True,  # Ctrl-C in `segue chat` must not reach it.
            )
        except OSError as error:
            raise _cannot_start(error) from None
        try:
            yield process
        finally:
            assert process.stdin is not None
            process.stdin.close()  # This triggers the kill in `_UNTIL_INPUT_CLOSES`.
            await run_to_completion(process.communicate())

    @cached_property
    def _command(self) -> list[str]:
        try:
            command = [str(find(KUBECTL)), f"--namespace={self.namespace}"]
        except BinaryNotFoundError as error:
            raise KubernetesError(str(error)) from None
        # Unlike `config current-context`, this also succeeds without a kubeconfig, as in a pod.
        context = self._context or _run([*command, "config", "view", "--output=jsonpath={.current-context}"]).strip()
        return [*command, f"--context={context}"] if context else command


def _run(command: list[str], document: Manifest | None = None) -> str:
    try:
        result = subprocess.run(
            command,
            input=json.dumps(document) if document else None,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
            preexec_fn=partial(portability.die_with_parent, os.getpid()),
        )
    except subprocess.TimeoutExpired:
        raise timed_out() from None
    except OSError as error:
        raise _cannot_start(error) from None
    if result.returncode:
        raise failure(result.stderr)
    return result.stdout


def secret_data(manifest: Manifest) -> Secret:
    """Return the decoded values of a Secret."""
    return {key: base64.b64decode(value) for key, value in manifest.get("data", {}).items()}


def failure(errors: str) -> KubernetesError:
    """Turn the error output of a failed kubectl into an error with a remedy."""
    reason = errors.strip().rpartition("\n")[2] or "it gave no reason"
    if "is forbidden" in reason or "(Forbidden)" in reason:
        return ForbiddenError(
            f"Kubernetes refused a call ({reason}); ask for that permission, or choose another --context"
        )
    if "(Conflict)" in reason:
        return ConflictError(f"another change came first ({reason}); run this again")
    return KubernetesError(f"kubectl failed ({reason}); check KUBECONFIG and --context, then run this again")


def _cannot_start(error: OSError) -> KubernetesError:
    return KubernetesError(f"kubectl cannot be started ({error.strerror}); check that `kubectl version` works")


def timed_out() -> KubernetesError:
    """Return the error for a kubectl that did not answer within `TIMEOUT_S`."""
    return KubernetesError(f"kubectl got no answer in {TIMEOUT_S:g} s; check the network, KUBECONFIG and --context")
