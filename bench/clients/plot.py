"""Draws latencies as SVG, against load or for each fault. A picture has two panels, with logarithmic axes."""

import math

# Label, colour and dashes. The colours stay distinct for colour-blind readers.
STYLES = {
    "milonga": ("Milonga", "#d55e00", "none"),
    "before": ("Milonga, earlier build", "#888888", "2 4"),
    "kafka": ("Kafka, no sync", "#0072b2", "none"),
    "kafka-sync": ("Kafka that syncs", "#009e73", "7 4"),
    "etcd": ("etcd", "#0072b2", "none"),
    "postgres": ("PostgreSQL, inserts", "#009e73", "7 4"),
}
TOP, BOTTOM, PANEL_WIDTH, FAULT_PANEL_WIDTH = 90, 350, 350, 265


class Axis:
    def __init__(self, values, start, end):
        steps = [digit * 10**power for power in range(-4, 9) for digit in (1, 2, 5)]
        self.low, self.high = max(it for it in steps if it < min(values)), min(it for it in steps if it > max(values))
        self.ticks, self.start, self.end = [it for it in steps if self.low <= it <= self.high], start, end

    def place(self, value):
        return round(self.start + (self.end - self.start) * math.log(value / self.low, self.high / self.low), 1)


def text(x, y, content, anchor="start", style=""):
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" {style}>{content}</text>'


def line(points, colour="#e4e4e4", dashes="none", width=1):
    path = " ".join(f"{x},{y}" for x, y in points)
    return (
        f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="{width}" stroke-dasharray="{dashes}"/>'
    )


def panel(curves, key, left):
    rows = [row for curve in curves.values() for row in curve.values()]
    x = Axis([row["rate"] for row in rows], left, left + PANEL_WIDTH)
    y = Axis([row[it] for row in rows for it in ("p50", "p99")], BOTTOM, TOP)
    yield text(left, TOP - 12, f"{key} latency in ms", style='font-weight="bold"')
    yield text(left + PANEL_WIDTH / 2, BOTTOM + 40, "operations per second", "middle")
    for tick in x.ticks:
        yield line([(x.place(tick), TOP), (x.place(tick), BOTTOM)])
        yield text(x.place(tick), BOTTOM + 20, f"{tick / 1000:g}k" if tick >= 1000 else f"{tick:g}", "middle")
    for tick in y.ticks:
        yield line([(left, y.place(tick)), (x.end, y.place(tick))])
        yield text(left - 8, y.place(tick) + 4, f"{tick:,g}", "end")
    for name, curve in curves.items():
        points, (_, colour, dashes) = [(x.place(it["rate"]), y.place(it[key])) for it in curve.values()], STYLES[name]
        yield line(points, colour, dashes, 2)
        yield from (f'<circle cx="{cx}" cy="{cy}" r="3.5" fill="{colour}"/>' for cx, cy in points)


def fault_panel(faults, key, title, left):
    values = [row[key] for rows in faults.values() for row in rows.values()]
    x, step = Axis(values, left, left + FAULT_PANEL_WIDTH), (BOTTOM - TOP) / len(faults)
    yield text(left, TOP - 12, title, style='font-weight="bold"')
    for tick in [it for it in x.ticks if len(x.ticks) < 8 or math.log10(it).is_integer()]:
        yield line([(x.place(tick), TOP), (x.place(tick), BOTTOM)])
        yield text(x.place(tick), BOTTOM + 20, f"{tick:,g}", "middle")

    for number, rows in enumerate(faults.values()):
        for index, (name, row) in enumerate(rows.items()):
            y, end = round(TOP + step * (number + 0.5) + 14 * index - 7), x.place(row[key])
            yield line([(left, y), (end, y)], STYLES[name][1], width=11)
            yield text(end + 5, y + 4, f"{row[key]:,.{int(row[key] < 10)}f}")


def draw(title, curves):
    """`curves` has a row for each system and number of clients."""
    counts = ", ".join(map(str, next(iter(curves.values()))))
    remark = f"Points: {counts} clients, each with one operation in flight. Lower and further right is better."
    return picture(title, remark, [*panel(curves, "p50", 60), *panel(curves, "p99", 490)], curves)


def draw_faults(title, faults):
    """`faults` has a row for each description of a fault and each system."""
    step = (BOTTOM - TOP) / len(faults)
    parts = [text(220, round(TOP + step * (number + 0.5) + 4), it, "end") for number, it in enumerate(faults)]
    parts += fault_panel(faults, "p50", "median latency in ms", 230)
    parts += fault_panel(faults, "max", "longest wait in ms", 550)
    remark = "Each fault hits each machine in turn, and the worst of these runs counts. Shorter is better."
    return picture(title, remark, parts, next(iter(faults.values())))


def picture(title, remark, panels, systems):
    parts = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 870 440" font-family="sans-serif" font-size="13" fill="#222">',
        f'<title>{title}</title><rect width="870" height="440" fill="white"/>',
        text(60, 28, title, style='font-size="17" font-weight="bold"'),
        text(60, 49, remark),
        *panels,
    ]
    for index, (label, colour, dashes) in enumerate(STYLES[name] for name in STYLES if name in systems):
        left = 60 + 200 * index
        parts += [line([(left, 416), (left + 29, 416)], colour, dashes, 2), text(left + 36, 420, label)]
    return "\n".join([*parts, "</svg>\n"])
