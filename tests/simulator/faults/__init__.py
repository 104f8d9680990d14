"""Fault injection. `inject` applies a schedule's faults to a cluster, using `bad_messages` for protocol violations."""
