"""An embedding that needs no model: texts with similar vowels are near each other."""

VOWELS = "aeiou"


def embed(text: str) -> list[float]:
    return [text.count(vowel) + 0.01 for vowel in VOWELS]


def embed_all(texts: list[str]) -> list[list[float]]:
    return [embed(text) for text in texts]
