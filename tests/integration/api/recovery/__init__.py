"""The parts of the model in ``test_recovery_model.py``."""
