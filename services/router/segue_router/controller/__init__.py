"""The router's state machine, which takes a request from its submission to its final delivery.

Start with `machine`, which has the theory, the transition table and `RouterMachine`.

    events, effects   The machine's inputs and outputs.
    state             The machine's record of each request.
    config, fences    Its parameters, and its reasons to ignore an event.
    output            The delivered tokens. An attempt's later tokens are added there without passing the machine.

The machine leaves each of these policies to a module of its own:

    validation        Which submissions are malformed.
    retries           How a request goes on after an attempt has ended early.
    fair_queue        The order in which waiting requests are served.
    wake_rounds       How many waiting requests are planned again when capacity is freed.
    holds             Which workers take no new requests, because a stream waits for them.
    starvation        Which waiting requests get capacity reserved for them.
    offer_slots       How many unanswered offers a worker may have.
    admission         Whether a planned request goes on, by the next two rules.
    tasks             Which steps of agents' tasks are deferred under overload.
    shedding          Which new requests are refused.
    backlog           How long a new request would wait.
    handovers         When a stream moves off a worker that is leaving.
    quarantine        Which prompts may crash workers.
    nan_prefixes      Which cached prefixes must be computed afresh.

Workers are ranked in `segue_router.routing`. Nothing here does I/O or reads a clock, so the router and the simulator
(tests/simulator) run the same code.
"""
