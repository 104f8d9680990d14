"""Decision records: the stored account of each routing decision, which `segue decisions` shows.

`recorder` receives each finished decision, `records` converts it to a protobuf message, and `writer` sends those
messages to the catalog in batches.
"""
