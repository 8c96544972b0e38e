DELETE FROM writers WHERE written_at < :written_before
