"""The implementation behind the public modules. It never imports ``jobs``, ``handles`` or ``client``."""
