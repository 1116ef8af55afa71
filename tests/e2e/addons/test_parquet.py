"""Tests the KMS client for Parquet with pyarrow and a real cluster."""

from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq
import pyarrow.parquet.encryption as pe
import pytest

from keyquorum.parquet import KmsClient, ParquetKeys
from keyquorum_core.errors import MalformedError, RefusedError

pytestmark = pytest.mark.slow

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
            TABLE, path, 1, compression="none", encryption_properties=keys.encryption("footer", {"pii": ["name"]})
        )
        assert b"Lovelace" not in path.read_bytes()
        assert read(keys, "age") == TABLE.select(["age"])
        assert unwrapped == [("footer", 32)]
        assert read(keys) == TABLE
        assert unwrapped[1:] == [("footer", 32), ("pii", 32)]  # once for both row groups, and again for each opening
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


@pytest.mark.parametrize(
    "values",
    [
        pa.array([["Lovelace"]]),
        pa.array([{"last": "Lovelace"}]),
        pa.array([[("last", "Lovelace")]], pa.map_(pa.string(), pa.string())),
        pa.ExtensionArray.from_storage(pa.fixed_shape_tensor(pa.int8(), [1]), pa.array([[1]], pa.list_(pa.int8(), 1))),
    ],
)
def test_a_nested_column_with_a_dot_is_refused_because_pyarrow_would_not_encrypt_it(values):
    keys, schema = ParquetKeys(None, "key", {}), pa.table({"user.names": values}).schema
    with pytest.raises(MalformedError, match="a column"):
        keys.encryption("footer", {"pii": ["user.names"]})
    with pytest.raises(MalformedError, match="a list, map or struct"):
        keys.encryption("footer", {"pii": ["user.names"]}, schema=schema)


def test_other_names_with_a_dot_are_encrypted(tmp_path):
    cipher = SimpleNamespace(encrypt=lambda key, associated: key)
    keys = ParquetKeys(SimpleNamespace(cipher=lambda *_, **__: cipher), "key", BOTH)
    table, path = pa.table({"user.name": ["Lovelace"], "boss": [{"name": "Babbage", "town": "London"}]}), tmp_path / "p"
    properties = keys.encryption("footer", {"pii": ["user.name", "boss.name"]}, schema=table.schema)
    pq.write_table(table, path, compression="none", encryption_properties=properties)
    assert [each in path.read_bytes() for each in (b"Lovelace", b"Babbage", b"London")] == [False, False, True]


def test_a_nested_field_is_refused_although_a_plain_column_has_the_same_path():
    schema = pa.table({"user.names": ["none"], "user": [{"names": ["Lovelace"]}]}).schema
    with pytest.raises(MalformedError, match="a list, map or struct"):
        ParquetKeys(None, "key", {}).encryption("footer", {"pii": ["user.names"]}, schema=schema)


def test_the_schema_of_a_file_is_refused_because_it_hides_nested_columns(tmp_path):
    pq.write_table(pa.table({"user.names": [["Lovelace"]]}), tmp_path / "p")
    schema = pq.read_metadata(tmp_path / "p").schema
    with pytest.raises(MalformedError, match="schema"):
        ParquetKeys(None, "key", {}).encryption("footer", {"pii": ["user.names"]}, schema=schema)


@pytest.mark.parametrize(
    ("values", "path"),
    [
        (pa.array([[["Lovelace"]]]), "a.list.element"),
        (pa.array([[["Lovelace"]]]), "a.list.item"),
        (pa.array([["Lovelace"]]), "a.list"),
        (pa.array([[{"b": {"c": "Lovelace"}}]]), "a.list.element.b"),
        (pa.array([[("k", ["Lovelace"])]], pa.map_(pa.string(), pa.list_(pa.string()))), "a.key_value.value"),
    ],
)
def test_a_nested_part_of_a_list_or_map_is_refused_although_a_plain_column_has_its_path(values, path):
    schema = pa.table({"a": values, path: ["none"]}).schema
    with pytest.raises(MalformedError, match="a list, map or struct"):
        ParquetKeys(None, "key", {}).encryption("footer", {"pii": [path]}, schema=schema)


def test_a_path_inside_a_list_is_encrypted_and_an_unknown_one_is_refused(tmp_path):
    cipher = SimpleNamespace(encrypt=lambda key, associated: key)
    keys = ParquetKeys(SimpleNamespace(cipher=lambda *_, **__: cipher), "key", BOTH)
    table, path = pa.table({"a": [["Lovelace"]], "a.list.element": ["Babbage"], "b": ["London"]}), tmp_path / "p"
    properties = keys.encryption("footer", {"pii": ["a.list.element"]}, schema=table.schema)
    pq.write_table(table, path, compression="none", encryption_properties=properties)
    assert [each in path.read_bytes() for each in (b"Lovelace", b"Babbage", b"London")] == [False, False, True]
    with pytest.raises(MalformedError, match="a path in the schema"):
        keys.encryption("footer", {"pii": ["b.c"]}, schema=table.schema)
