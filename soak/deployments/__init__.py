"""Orders that are paid for while their code is deployed again and again."""
