"""Kafka's command-line tools, in one JVM."""

import re
import subprocess
from pathlib import Path


class Tools:
    def __init__(self, jars, server, *java_flags):
        self.server = server
        java = ["java", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
        java += [*java_flags, "-cp", f"{jars}/*", Path(__file__).parents[1] / "KafkaTools.java"]
        self.java = subprocess.Popen(java, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(self, tool, arguments, *patterns, fails=False):
        """Returns the output of a tool, which must match all patterns. `@` stands for the flag with the address."""
        arguments = (arguments if "@" in arguments else f"@ {arguments}").replace(
            "@", f"--bootstrap-server {self.server}"
        )
        print(tool, *arguments.split(), sep="\t", file=self.java.stdin, flush=True)
        output = ""
        while not (line := self.java.stdout.readline()).startswith("@exit"):
            assert line, f"Java has ended: {output}"
            output += line
        output = re.sub(r"(?m)^SLF4J.*\n", "", output).strip()
        print(f"$ {tool} {arguments}\n{output[:1500]}", flush=True)
        assert fails in (None, line.split()[1] != "0"), line
        for pattern in patterns:
            assert re.search(pattern, output), f"the output lacks {pattern}"
        return output
