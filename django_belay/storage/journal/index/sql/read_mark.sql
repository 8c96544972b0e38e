-- An index of an earlier format has fewer columns.
SELECT * FROM belay_index
