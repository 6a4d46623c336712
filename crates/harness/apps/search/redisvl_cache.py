"""The semantic cache of RedisVL."""

import os

from embedding import embed
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.query.filter import Tag
from redisvl.utils.vectorize import CustomVectorizer


def open_cache() -> SemanticCache:
    return SemanticCache(
        name="answers",
        redis_url=os.environ["REDIS_URL"],
        vectorizer=CustomVectorizer(embed=embed),
        distance_threshold=0.1,
        filterable_fields=[{"name": "user", "type": "tag"}],
        ttl=600,
    )


def answers(prompt: str, user: str) -> list[str]:
    hits = cache.check(prompt, filter_expression=Tag("user") == user)
    return [hit["response"] for hit in hits]


cache = open_cache()
cache.store("banana", "yellow", filters={"user": "user-1"})
cache.store("moon", "round", filters={"user": "user-1"})
# It compares the existing index with its schema.
cache = open_cache()
assert answers("bananas", "user-1") == ["yellow"]
assert answers("bananas", "user-2") == []
assert answers("kiwi", "user-1") == []
cache.clear()
assert answers("banana", "user-1") == []
cache.delete()
print("hits, misses, filters and a second start")
