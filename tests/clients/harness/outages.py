"""Kills each kind of process on which a client of a front end depends."""


def outages(cluster):
    """Kills each front end, the sequencer and a log unit, and yields each name while it is down."""
    for front_end in cluster.front_ends:
        front_end.kill()
        yield front_end.name
        front_end.start()
    yield from server_outages(cluster)


def server_outages(cluster):
    """Like `outages`, but spares front ends that are processes of their own."""
    for name in cluster.sequencer(), min(cluster.servers("logunit")):
        cluster.kill([name])
        yield name
        cluster.restart([name])
    cluster.check_alive()
