"""Tests the KMS client for Parquet with pyarrow and a real cluster."""

import pyarrow as pa
import pyarrow.parquet as pq
import pyarrow.parquet.encryption as pe
import pytest

from keyquorum.parquet import KmsClient, ParquetKeys
from keyquorum_core.errors import MalformedError, RefusedError

TABLE = pa.table({"name": ["Ada Lovelace", "Grace Hopper"], "age": [36, 85]})
BOTH = {"footer": "research", "pii": "research"}


def test_columns_have_keys_of_their_own_with_256_bits(running, tmp_path, monkeypatch):
    path, unwrapped, unwrap = tmp_path / "people.parquet", [], KmsClient.unwrap_key

    def noting(self, wrapped, name):
        key = unwrap(self, wrapped, name)
        unwrapped.append((name, len(key)))
        return key

    def read(keys, *columns):
        return pq.ParquetFile(path, decryption_properties=keys.decryption()).read(list(columns) or None)

    monkeypatch.setattr(KmsClient, "unwrap_key", noting)
    with running.connect() as client:
        keys = ParquetKeys(client, running.key, BOTH, stock=0)
        pq.write_table(
            TABLE, path, compression="none", encryption_properties=keys.encryption("footer", {"pii": ["name"]})
        )
        assert b"Lovelace" not in path.read_bytes()
        assert read(keys, "age") == TABLE.select(["age"])
        assert set(unwrapped) == {("footer", 32)}
        assert read(keys) == TABLE
        assert set(unwrapped) == {("footer", 32), ("pii", 32)}
        with pytest.raises(RefusedError, match="no cipher for this master key"):
            read(ParquetKeys(client, running.key, {"footer": "research"}))

        pq.write_table(TABLE, path, compression="none", encryption_properties=keys.encryption("footer"))
        assert b"Lovelace" not in path.read_bytes()
        assert read(keys) == TABLE


@pytest.mark.parametrize("settings", [{"data_key_length_bits": 256}, {"double_wrapping": False}])
def test_shorter_keys_are_refused(settings):
    factory = pe.CryptoFactory(lambda _: KmsClient({}))
    configuration = pe.EncryptionConfiguration(footer_key="footer", uniform_encryption=True, **settings)
    with pytest.raises(MalformedError, match="too short"):
        factory.file_encryption_properties(pe.KmsConnectionConfig(), configuration)


def test_a_name_in_place_of_a_list_of_columns_is_refused():
    with pytest.raises(MalformedError, match="a list of names"):
        ParquetKeys(None, "key", {}).encryption("footer", {"pii": "ab"})


@pytest.mark.parametrize("column", ["name ", "\tname", "name,age", "name;pii:age"])
def test_a_column_that_pyarrow_would_take_for_another_one_is_refused(column):
    with pytest.raises(MalformedError, match="a column"):
        ParquetKeys(None, "key", {}).encryption("footer", {"pii": [column]})
