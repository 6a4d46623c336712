"""LangGraph's store of long-term memories, with a vector search."""

import os

from embedding import VOWELS, embed_all
from langgraph.store.redis import RedisStore

INDEX = {"dims": len(VOWELS), "embed": embed_all, "fields": ["text"]}

with RedisStore.from_conn_string(os.environ["REDIS_URL"], index=INDEX) as store:
    store.setup()
    store.put(("users", "1"), "fruit", {"text": "banana", "stars": 5})
    store.put(("users", "1"), "tool", {"text": "spoon", "stars": 2})
    store.put(("teams",), "tool", {"text": "hook", "stars": 2})
    assert store.get(("users", "1"), "fruit").value == {"text": "banana", "stars": 5}
    assert [item.key for item in store.search(("users",), query="moon")] == ["tool", "fruit"]
    assert [item.key for item in store.search(("users",), filter={"stars": 5})] == ["fruit"]
    assert sorted(store.list_namespaces()) == [("teams",), ("users", "1")]
    store.delete(("users", "1"), "fruit")
    assert store.get(("users", "1"), "fruit") is None
print("puts, gets, filters, namespaces and a vector search")
