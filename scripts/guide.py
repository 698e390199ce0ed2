"""Follows a guide of the manual on the hosts of systemd_lab.py, and compares its shown output."""

import re
import shlex
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from manual_lab import commands
from migration_lab import until
from systemd_lab import REPOSITORY, add_host, add_program, boot, put, say, shell

BLOCK = re.compile(r"(?ms)^```console\n(.*?)^```")
# Commands that change nothing. They are repeated until a change has reached their host.
READING = re.compile(r"\bdig |\bpsql |quorate (catalog |doctor$|hosts$)")
QUESTION = "Type 'yes': yes"


def start_host(name: str, n: int, package: Path, cgroup: Path, programs: str = "") -> None:
    """Boots a host under its name in a guide, and installs quorate, sudo and the `programs`."""
    add_host(n)
    put(n, "etc/hostname", f"{name}\n")
    put(n, "etc/hosts", f"127.0.0.1 localhost {name}\n")
    # The resolver asks the agent only if the host has had a name server before.
    put(n, "etc/resolv.conf", "nameserver 10.0.0.100\n")
    add_program(n, package, "quorate.deb")
    boot(n, cgroup)
    shell(n, f"apt-get install --yes --no-install-recommends /quorate.deb sudo {programs}")


class Guide:
    """`hosts` has the number of each host in the guide's prompts. `examples` maps addresses and
    IDs that the guide shows to the real ones.
    """

    def __init__(self, page: str, hosts: dict[str, int], examples: dict[str, str]) -> None:
        self.hosts, self.examples = hosts, examples
        parts = (REPOSITORY / page).read_text().split("\n## ")
        # The blocks of commands under each heading.
        self.sections = {text.splitlines()[0]: BLOCK.findall(text) for text in parts}

    def run(self, host: str, command: str, shown: str) -> str:
        """Runs a command. Its output must have each line of `shown`, in which `...` is any text."""
        for example, real in self.examples.items():
            command = command.replace(example, real)
            shown = shown.replace(example, real)
        if QUESTION in shown:
            quoted = shlex.quote(command)
            command = f"echo yes | script --quiet --return --command {quoted} /dev/null"
        output = shell(self.hosts[host], command)
        for line in shown.replace(QUESTION, "Type 'yes':...").splitlines():
            pattern = ".*".join(map(re.escape, line.strip().split("...")))
            if not re.search(rf"(?m)(^|'yes': )\s*{pattern}\s*$", output):
                raise OSError(f"{host}$ {command}\n{output}The guide shows: {line}")
        return output or "\n"

    def follow(self, blocks: list[str], announce: Callable[[str], None] = lambda _: None) -> str:
        """Runs the commands in these blocks, and returns the output of the last one.

        `announce` gets each command with its prompt, before the command runs.
        """
        invitation = output = ""
        for block in blocks:
            for host, command, shown in commands(block):
                announce(f"{host}$ {command}")
                attempt = partial(self.run, host, command.replace("qrt1_...", invitation), shown)
                began = time.monotonic()
                output = until(command, attempt) if READING.search(command) else attempt()
                say(f"{host}$ {command}  # {time.monotonic() - began:.1f} s\n{output}".rstrip())
                if printed := re.search(r"qrt1_[\w-]{20,}", output):
                    invitation = printed[0]
        return output
