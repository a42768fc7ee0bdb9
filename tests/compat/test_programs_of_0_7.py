"""Programs and scripts that work with 0.7.0, and that later features must not disturb."""

import os
import ssl
import sys

import pytest
from click.testing import CliRunner

from flyq.app.config_check import file_warnings
from flyq.cli.admin.audit import list_events
from flyq.cli.config import check
from flyq.security.audit.log import Chain, Event
from flyq.security.tls.port_tls import client_tls


def test_config_check_reads_its_file_once():
    reader, writer = os.pipe()
    with open(reader), open(writer, "w") as file:
        file.write('[client]\ntoken_file = "/missing/token"\n')
        file.close()
        result = CliRunner().invoke(check, [f"/dev/fd/{reader}"])
    assert result.exit_code == 0
    assert "client.token_file: /missing/token cannot be read" in result.stderr


def test_config_check_leaves_a_secret_in_its_pipe():
    reader, writer = os.pipe()
    with open(reader) as pipe, open(writer, "w") as file:
        file.write("secret")
        file.close()
        assert list(file_warnings({"client.token_file": f"/dev/fd/{reader}"})) == []
        assert pipe.read() == "secret"


def test_a_tls_context_that_cannot_list_its_authorities_can_be_adjusted():
    def as_in_truststore(binary_form):
        raise NotImplementedError

    context = client_tls()
    context.get_ca_certs = as_in_truststore
    context.set_alpn_protocols(["http/1.1"])
    with pytest.raises(ssl.SSLError):
        context.load_verify_locations(cadata="no certificate")


@pytest.mark.parametrize("flags", [[], ["--wide"]])
def test_the_audit_table_keeps_its_columns_on_a_terminal(flags, tmp_path, capsys, monkeypatch):
    (tmp_path / "audit").mkdir()
    (tmp_path / f"audit/{1:020}.jsonl").write_bytes(Chain().line(Event("change", "a", "b", "c", previous="d"), 1))
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    list_events.main([str(tmp_path), *flags], standalone_mode=False)
    assert ("PREVIOUS" in capsys.readouterr().out) == bool(flags)
