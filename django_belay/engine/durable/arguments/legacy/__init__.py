"""The handling of arguments that only the stored step histories of earlier releases need."""
