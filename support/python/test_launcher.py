"""Tests of the launcher's guarantees, which need no build."""

import os
import select
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from launcher import TIMEOUT_S, Node

PARENT = """
import launcher, pathlib, sys
server = launcher.Server(pathlib.Path(sys.argv[1]))
server.spawn("sh", "-c", "env; echo started; exec sleep 600")
launcher.wait_until(lambda: "started" in server.output())
print(server.process.pid, flush=True)
input()
"""


class LauncherTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.data = Path(directory.name, "node")

    def test_server_is_isolated_and_ends_with_a_killed_parent(self) -> None:
        names = ("AWS_PROFILE", "AWS_ACCESS_KEY_ID", "https_proxy", "TREERING_JOIN")
        with subprocess.Popen(
            [sys.executable, "-B", "-c", PARENT, self.data],
            cwd=Path(__file__).parent,
            env=os.environ | dict.fromkeys(names, "leaked"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as parent:
            assert parent.stdout
            server = os.pidfd_open(int(parent.stdout.readline()))
            self.addCleanup(os.close, server)
            parent.kill()
        self.assertTrue(select.select([server], [], [], TIMEOUT_S)[0], "the server still runs")
        environment = self.data.with_suffix(".log").read_text()
        self.assertIn("AWS_EC2_METADATA_DISABLED=true", environment)
        self.assertNotIn("leaked", environment)

    def test_failed_start_reports_the_output(self) -> None:
        node = Node(self.data, wrapper=("sh", "-c", "echo no space; exit 3"))
        with node, self.assertRaisesRegex(ChildProcessError, "exited with 3: no space"):
            node.start()
