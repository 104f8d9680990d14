"""The routes of the OpenAI-compatible API."""

from segue_ingress.http.routes import HttpRoute
from segue_ingress.openai.chat import create_chat_completion
from segue_ingress.openai.chat_fields import ChatBody
from segue_ingress.openai.completions import CompletionBody, create_completion
from segue_ingress.openai.models import get_model, list_models
from segue_ingress.openai.tokenize import DetokenizeBody, TokenizeBody, detokenize, tokenize

ROUTES = [
    HttpRoute("POST", "/v1/chat/completions", create_chat_completion, ChatBody),
    HttpRoute("POST", "/v1/completions", create_completion, CompletionBody),
    HttpRoute("GET", "/v1/models", list_models),
    HttpRoute("GET", "/v1/models/{name:path}", get_model),
    HttpRoute("POST", "/tokenize", tokenize, TokenizeBody),
    HttpRoute("POST", "/detokenize", detokenize, DetokenizeBody),
]
