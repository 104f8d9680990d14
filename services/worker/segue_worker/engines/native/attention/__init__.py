"""Paged attention in plain PyTorch.

`kv_cache` holds the key and value pages on the device. `step` turns a batch and its page tables into index and mask
tensors, once per forward pass. `backend` is the attention function that transformers calls with both in every layer.
"""
