"""`segue decisions`: inspect and replay the routing decisions that the catalog has stored.

`app` defines the commands, `records` parses filters and builds JSON, `tables` renders text, and `replay` runs the
current routing code on a stored decision.
"""
