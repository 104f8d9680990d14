"""Routing: choose the worker and cached prefix with the lowest predicted time to first token (TTFT).

`steps.plan_steps` is the entry point. It asks its caller for catalog entries where they could matter, and calls
`planner.plan_request`, which runs these steps and returns a `plan.Plan`:

1. `match` finds how much of the prompt's KV cache each worker holds.
2. `filters` removes workers that cannot run the request. Add a new hard constraint there.
   `suspension` decides which workers fail too many requests to get more.
3. `score` predicts TTFT for a shortlist of workers, and adds a penalty for recomputing a prefix on a busy one.
   `restore` prices loading from RAM, SSD, peers and S3.
4. `pick` orders the candidates and breaks near ties.
5. `bursts` spreads requests that share a new prefix.
6. `demand` estimates the request's device time, from which the router predicts queue waits.

`fast_path` plans a prompt that is mostly on a device from its end alone, and without the catalog.
`coverage` decides how long a request may wait while its model has no worker.
`suspects` chooses the one worker for a prompt that may have crashed an engine.

The steps read a `fleet.Fleet`, the router's view of its workers. It contains the `prefix_index` of their devices, the
`tier_index` of their RAM and SSDs, and the `calibration` state. `discovery` is the registry of live worker processes,
and `feedback` has the router machine's reports of load and latency. `fact_cache` caches catalog lookups and `config`
lists the parameters.

Nothing here does I/O or reads a clock, so the router and both simulators run the same code. See docs/routing.md.
"""
