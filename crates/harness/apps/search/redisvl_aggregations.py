"""The router, the hybrid queries and the bulk updates of RedisVL."""

import os

import numpy
from embedding import embed
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.index import SearchIndex
from redisvl.query import AggregateHybridQuery, CountQuery, HybridQuery
from redisvl.query.filter import Num, Tag
from redisvl.utils.vectorize import CustomVectorizer

URL = os.environ["REDIS_URL"]

router = SemanticRouter(
    name="topics",
    redis_url=URL,
    vectorizer=CustomVectorizer(embed=embed),
    routes=[
        Route(name="fruit", references=["banana", "papaya"], distance_threshold=0.2),
        Route(name="sky", references=["moon"], distance_threshold=0.2),
    ],
)
assert [router(text).name for text in ["bananas", "noon", "kiwi"]] == ["fruit", "sky", None]
assert [match.name for match in router.route_many("room", max_k=2)] == ["sky"]
router.delete()

vector = {"dims": 5, "algorithm": "hnsw", "datatype": "float16", "distance_metric": "cosine"}
fields = [
    {"name": "title", "type": "text"},
    {"name": "state", "type": "tag"},
    {"name": "year", "type": "numeric"},
    {"name": "embedding", "type": "vector", "attrs": vector},
]
index = SearchIndex.from_dict({"index": {"name": "books"}, "fields": fields}, redis_url=URL)
index.create()
titles = ["moon books", "banana salad", "papaya", *(f"kiwi {number}" for number in range(40))]
index.load(
    {
        "title": title,
        "state": "new",
        "year": year,
        "embedding": numpy.array(embed(title), dtype=numpy.float16).tobytes(),
    }
    for year, title in enumerate(titles)
)

# Only the first title has the word, and the next two have the nearest vectors.
question = {
    "text": "moon",
    "text_field_name": "title",
    "vector": embed("banana"),
    "vector_field_name": "embedding",
    "dtype": "float16",
    "return_fields": ["title"],
    "stopwords": None,
}
for query in [
    HybridQuery(**question, num_results=3, combination_method="LINEAR"),
    AggregateHybridQuery(**question, num_results=50),
]:
    found = [row["title"] for row in index.query(query)]
    assert sorted(found[:3]) == sorted(titles[:3]), (type(query), found)
by_ranks = HybridQuery(**question | {"text": "papaya"}, combination_method="RRF")
assert index.query(by_ranks)[0]["title"] == "papaya"

index.update_by_filter(Num("year") >= 10, {"state": "old"}, batch_size=7)
assert index.query(CountQuery(Tag("state") == "old")) == 33
index.drop_by_filter(Tag("state") == "old", batch_size=7)
assert index.query(CountQuery()) == 10
index.delete()
print("routes, three hybrid queries, and updates by a filter")
