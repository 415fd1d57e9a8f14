"""Kills each kind of process on which a client of a front end depends."""


def outages(cluster):
    """Kills each front end, the active sequencer and a log unit in turn, and yields its name while it is down.

    The cluster needs `replicas=3` and `layout_servers=3`, which also gives it a standby sequencer.
    """
    for front_end in cluster.front_ends:
        front_end.kill()
        yield front_end.name
        front_end.start()
    yield from server_outages(cluster)


def server_outages(cluster):
    """Like `outages`, but spares the front ends."""
    for name in cluster.status()["sequencer"]["name"], min(cluster.servers("logunit")):
        cluster.kill([name])
        yield name
        cluster.restart([name])
    for front_end in cluster.front_ends:
        front_end.check_alive()
