"""Compile a chat template to code that does less for each message of a long history, and writes the same text.

Every step of an agent renders its whole history, and some templates scan all later messages for each message.
"""

from __future__ import annotations

from jinja2 import nodes
from jinja2.compiler import CodeGenerator, Frame

DICT_ATTRIBUTES = frozenset(dir(dict))
"""The names for which Jinja's `message.name` is not `message["name"]`."""


class TemplateCompiler(CodeGenerator):
    """Jinja's code generator, whose code reads a dictionary's keys directly and ends a scan once it has its result."""

    def visit_Getattr(self, node: nodes.Getattr, frame: Frame) -> None:  # noqa: N802  (Jinja's name)
        if node.attr in DICT_ATTRIBUTES:
            super().visit_Getattr(node, frame)
        else:
            self._read_key(node.node, node.attr, frame, otherwise="getattr")

    def visit_Getitem(self, node: nodes.Getitem, frame: Frame) -> None:  # noqa: N802
        if isinstance(node.arg, nodes.Const) and type(node.arg.value) is str:
            self._read_key(node.node, node.arg.value, frame, otherwise="getitem")
        else:
            super().visit_Getitem(node, frame)

    def visit_For(self, node: nodes.For, frame: Frame) -> None:  # noqa: N802
        _break_when_idle(node)
        super().visit_For(node, frame)

    def _read_key(self, container: nodes.Expr, key: str, frame: Frame, *, otherwise: str) -> None:
        """Write an expression that calls the sandbox's method `otherwise` unless a plain dictionary has the key."""
        value = self.temporary_identifier()
        self.write(f"({value}[{key!r}] if type({value} := ")
        self.visit(container, frame)
        self.write(f") is dict and {key!r} in {value} else environment.{otherwise}({value}, {key!r}))")


def _break_when_idle(loop: nodes.For) -> None:
    """End a loop whose further iterations can do nothing.

    Plain Jinja has no `break`, so templates such as Gemma 4's set a flag and idle through the remaining messages. That
    takes quadratic time: seconds for a thousand tool calls.

        {% for j in range(loop.index, messages | length) %}
            {% if not next.found %} ... {% set next.found = true %} ...
            {% else %}{% break %}                                          <- added
            {% endif %}
        {% endfor %}

    An iteration that takes the empty branch changes nothing, so all later ones would take it too.
    """
    match loop:
        case nodes.For(
            target=nodes.Name(name=variable),
            iter=nodes.Call(node=nodes.Name(name="range")) | nodes.Getitem(arg=nodes.Slice()),  # Neither is lazy.
            body=[nodes.If() as branch],
            else_=[],
            test=None,
            recursive=False,
        ):
            match branch:
                case nodes.If(test=flag, body=[]) if _is_flag(flag, variable):
                    branch.body = [nodes.Break(lineno=branch.lineno)]
                case nodes.If(test=flag, elif_=[], else_=[]) if _is_flag(flag, variable):
                    branch.else_ = [nodes.Break(lineno=branch.lineno)]


def _is_flag(test: nodes.Node, loop_variable: str) -> bool:
    """Return whether a test is like `scan.found` or `not scan.found`, which only the loop's body can change."""
    match test:
        case nodes.Getattr(node=nodes.Name(name=name)) | nodes.Not(node=nodes.Getattr(node=nodes.Name(name=name))):
            return name not in (loop_variable, "loop")
    return False
