"""The certificates, files and unit of the production guide lead to the status page. Only paths and ports differ."""

import http.client
import re
import socket
import ssl
import subprocess
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from tests.agent.processes import AgentProcess
from tests.docs.pages import ROOT, CommandLine
from tests.store.worlds import wait_until


@pytest.mark.long
def test_the_guide_leads_to_the_status_page(tmp_path, etcd_cluster, etcd_prefix):
    endpoints = f"http://{etcd_cluster.endpoints[0]}"
    text = "".join(
        (ROOT / name).read_text() for name in ("etcdmeta/docs/production.md", "scripts/etcdmeta-agent.service")
    )
    for old, new in {
        r"\\\n": "",
        r"/etc/etcdmeta|~/etcdmeta-ca|%d|%S": str(tmp_path),
        r"http://etcd-1[^\"\s]*": endpoints,
        r"0\.0\.0\.0:\d+": "127.0.0.1:0",
        '"prod"': f'"{etcd_prefix}"',
        "rsa:3072": "rsa:2048",
    }.items():
        text = re.sub(old, new, text)
    steps = re.findall(r"^(?:name=.*|openssl req .*|.*/agent\.\w+ <<'END'\n(?s:.*?)^END)", text, re.MULTILINE)
    arguments = re.search("ExecStart=.* agent run (.*)", text)[1]
    script = "\n".join([*steps, f". {tmp_path}/agent.env", f"echo {arguments}"])
    with AgentProcess(tmp_path, *subprocess.check_output(["bash", "-ec", script], text=True).split()) as agent:
        agent.wait_for_log("ready")
        settings = {
            "ETCDMETA_ENDPOINTS": endpoints,
            "ETCDMETA_CLUSTER": etcd_prefix,
            "ETCDMETA_USER_PASSWORD": "secret",
        }
        CommandLine(settings).run(re.search("etcdmeta user create .*", text)[0])
        url = urlsplit(re.search("open `(https://.*?)`", text)[1])
        port = int(agent.wait_for_log("metrics at port ")["message"].rpartition(" ")[2])
        browser = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        browser.load_verify_locations(tmp_path / "ca.pem")

        def get(**headers):
            with closing(http.client.HTTPConnection(url.netloc)) as connection:
                connection.sock = browser.wrap_socket(
                    socket.create_connection(("127.0.0.1", port)), server_hostname=url.hostname
                )
                connection.request("GET", url.path, headers=headers)
                return connection.getresponse().status

        wait_until(lambda: get() == 401, "the agent asks for the admin's password")
        assert get(Authorization="Token admin:secret") == 200
