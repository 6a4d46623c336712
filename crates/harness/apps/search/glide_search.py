"""Valkey GLIDE creates an index and finds documents. It converts each reply itself."""

import os
import struct
from typing import Any
from urllib.parse import urlsplit

from glide_sync import (
    DataType,
    DistanceMetricType,
    FtCreateOptions,
    FtSearchOptions,
    GlideClient,
    GlideClientConfiguration,
    NodeAddress,
    NumericField,
    TagField,
    TextField,
    VectorAlgorithm,
    VectorField,
    VectorFieldAttributesHnsw,
    VectorType,
    ft,
)


def vector(x: float, y: float) -> bytes:
    return struct.pack("<2f", x, y)


def search(query: str, **options: Any) -> Any:
    return ft.search(client, "dishes", query, FtSearchOptions(**options))


url = urlsplit(os.environ["REDIS_URL"])
address = NodeAddress(url.hostname, url.port)
client = GlideClient.create(GlideClientConfiguration([address], request_timeout=20_000))
taste = VectorFieldAttributesHnsw(2, DistanceMetricType.L2, VectorType.FLOAT32)
schema = [
    TextField("title"),
    TagField("season"),
    NumericField("price"),
    VectorField("taste", VectorAlgorithm.HNSW, taste),
]
ft.create(client, "dishes", schema, FtCreateOptions(DataType.HASH, ["dish:"]))
soup = {b"title": b"hot soup", b"season": b"winter", b"price": b"4", b"taste": vector(1, 0)}
ice = {b"title": b"ice", b"season": b"summer", b"price": b"2", b"taste": vector(-1, 0)}
client.hset("dish:soup", soup)
client.hset("dish:ice", ice)

assert search("@season:{winter}") == [1, {b"dish:soup": soup}]
assert search("@price:[0 3]", nocontent=True) == [1, {b"dish:ice": {}}]
assert search("salad") == [0]
_, nearest = search("*=>[KNN 1 @taste $wish]", params={"wish": vector(-2, 0)})
assert list(nearest) == [b"dish:ice"], nearest
_, by_price = search("*", sortby="price", withsortkeys=True)
assert list(by_price.values()) == [[b"#2", ice], [b"#4", soup]], by_price
_, scored = search("soup", with_scores=True)
score, fields = scored[b"dish:soup"]
assert float(score) > 0 and fields == soup, scored

assert ft.info(client, "dishes")[b"num_docs"] == 2
assert b"dishes" in ft.list(client)
ft.dropindex(client, "dishes")
client.close()
print("finds by tag, number, word and vector")
