-- has_key_index · the catalog
SELECT {has_key_index}
