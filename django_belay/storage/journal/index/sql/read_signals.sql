SELECT * FROM belay_signals WHERE scope = ? ORDER BY name
