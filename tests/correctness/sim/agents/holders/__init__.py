"""The manual's locks and recipes under faults, as the application sees them.

    simulation   the phases of a run, and what an operator does
    programs     a program for each kind of lock and each recipe, and what the manual says about it
    beliefs      who believes that it holds what, and how many may
    apps         an application's process, which cancels and repeats its calls
    proxy        HTTP requests that hang, arrive late or get no response

The asyncio programs use HTTP or the agent's socket. The threaded programs are the text of
docs/recipes.md, apart from the length of a period, and use HTTP (see `applications`).
"""
