"""Measures Quorate and etcd while a node is sick, a link is broken, or the nodes are far apart.

    __main__ ─► availability, latency ─► runner ══► worker ─► systems, faults, caller ─► network ══► relay
    (flags)     (rows, goals, tables)    (resume)   (one trial on a fresh cluster)

A double arrow starts a process. Each worker has its own network, mount and PID namespaces, so trials can run at once,
leave the machine's network alone, and end all their processes when they exit.
"""
