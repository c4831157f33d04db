"""The settings reference is generated from the model, so every table and key must describe itself."""

from kvtierd.settings import Settings


def test_every_table_and_key_has_a_description():
    schema = Settings.model_json_schema()
    for table in (schema, *schema["$defs"].values()):
        assert table["description"]
        assert [name for name, key in table["properties"].items() if not key.get("description")] == []
