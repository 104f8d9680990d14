"""`segue decisions`: inspect the routing decisions that the catalog has stored.

`app` defines the commands, `records` parses filters and builds JSON, and `tables` renders text.
"""
