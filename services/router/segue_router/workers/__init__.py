"""The router's side of the worker protocol.

`tunnels` connects the tunnel pool to the workers that the catalog lists.

`monitor` tracks workers through their heartbeats. `assignments` sends offers and receives tokens, over a tunnel or,
as a fallback, through `direct_calls`. `heartbeat_order` keeps a result from overtaking the heartbeat sent before it.
"""
