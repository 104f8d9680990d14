"""Small chat templates with the tool conventions and the restrictions of well-known model families."""

from __future__ import annotations

from tokenizers import AddedToken, Tokenizer

from segue_ingress.text.model_files import GEMMA_TEMPLATE, ModelFiles
from segue_ingress.text.tokenizer import LocalTokenizer
from tests.services.ingress.support.models import EOS, byte_level

HERMES = """
{%- for tool in tools or [] %}{{ tool.function.description + (tool | tojson) }}{% endfor %}
{%- for m in messages %}<start_of_turn>{{ m.role }}:
{% if m.reasoning_content and messages[-1].role == 'tool' %}<think>{{ m.reasoning_content }}</think>{% endif %}
{{- m.content }}
{%- for call in m.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<eos>{% endfor %}
{%- if add_generation_prompt %}<start_of_turn>assistant:
{% endif %}"""
LLAMA = """{{ bos_token }}{{ tools | tojson(indent=4) }}
{%- for m in messages %}{{ m.role }}<|end_header_id|>
{%- if 'tool_calls' in m %}
    {%- if m.tool_calls | length != 1 %}{{ raise_exception('one call at a time') }}{% endif %}
    {%- set f = m.tool_calls[0].function %}{"name": "{{ f.name }}", "parameters": {{ f.arguments | tojson }}}
{%- else %}{{ m.content | tojson if m.role == 'tool' else m.content | trim }}{% endif %}<eos>{% endfor %}
{%- if add_generation_prompt %}assistant<|end_header_id|>{% endif %}"""
MISTRAL = """{{ bos_token }}{{ tools | tojson }}
{%- for m in messages %}
{%- if m.tool_calls is defined %}[TOOL_CALLS][
    {%- for call in m.tool_calls %}
    {%- if call.id | length != 9 %}{{ raise_exception('ids have nine characters') }}{% endif %}
    {{- (call.function | tojson)[:-1] }}, "id": "{{ call.id }}"}{% endfor %}]<eos>
{%- elif m.role == 'assistant' %}{{ m.content }}<eos>
{%- else %}[INST]{{ m.tool_call_id }} {{ m.content }}[/INST]{% endif %}{% endfor %}"""
NO_SYSTEM = (
    "{% for m in messages if m.role not in ('user', 'assistant') %}{{ raise_exception('bad role') }}{% endfor %}"
    + GEMMA_TEMPLATE.read_text()
)
NATIVE = {"hermes": HERMES, "llama3_json": LLAMA, "mistral_nemo": MISTRAL}
TEMPLATES = NATIVE | {"generic": NO_SYSTEM}


def tool_model(source: str, tokenizer: Tokenizer | None = None) -> LocalTokenizer:
    """Return a model with special tokens, control tokens that are not special, and ordinary added tokens."""
    tokenizer = tokenizer or byte_level()
    tokenizer.add_special_tokens(["<|end_header_id|>", "[TOOL_CALLS]", "[INST]", "[/INST]"])
    tokenizer.add_tokens(
        [AddedToken(text, normalized=False) for text in ("<tool_call>", "</tool_call>", "<b>", "\t\t")]
    )
    tokenizer.add_tokens([AddedToken(text, normalized=True) for text in ("<think>", "</think>")])
    return LocalTokenizer(ModelFiles(tokenizer, {"bos_token": "<bos>"}, frozenset({EOS}), chat_template=source))
