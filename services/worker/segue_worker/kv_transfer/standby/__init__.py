"""Standby copies: a long conversation's KV cache in a second worker's RAM, so that a crash needs no download.

    primary                                                        standby
    conversations --> primary == "keep these tokens' chunks" ====> copies --> pinned in RAM --> heartbeats
                      RAM, SSD <== reads of the missing objects ==

One rule keeps a copy whole: the primary keeps asking for all of it, and the standby reads whatever it lacks. It does
not matter whether that is a new chunk, an object that it has lost, or everything because it is a new standby. Each
request also renews a lease, so a copy that is no longer asked for becomes ordinary cache.

Routers know nothing of this. They see the objects in the standby's heartbeats, and its score is then the best.

- `conversations` follows the primary's requests, and decides which standby to ask and when.
- `primary` sends the requests.
- `copies` answers them, and reads the objects.
- `chunks` tells both ends which objects a copy consists of.
"""
