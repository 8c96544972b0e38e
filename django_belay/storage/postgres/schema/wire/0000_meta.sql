-- Records the applied wire migrations, so it is created first (contract §3).
CREATE TABLE IF NOT EXISTS belay_meta (version int NOT NULL);
