"""Redis OM, with models in hashes and in documents."""

import os
from typing import Any

# The library reads it when it is imported.
os.environ["REDIS_OM_URL"] = os.environ["REDIS_URL"]

from redis_om import Field, HashModel, JsonModel, Migrator


class Bike(HashModel, index=True):  # type: ignore[call-arg]
    maker: str = Field(index=True)
    price: int = Field(index=True, sortable=True)
    about: str = Field(index=True, full_text_search=True)


class Boat(JsonModel, index=True):  # type: ignore[call-arg]
    maker: str = Field(index=True)
    price: int = Field(index=True, sortable=True)
    about: str = Field(index=True, full_text_search=True)


def check(model: Any) -> None:
    for price in range(30):
        about = "made for racing" if price % 2 else "slow"
        model(maker=f"maker-{price % 3} & co", price=price, about=about).save()
    dear = model.find((model.maker == "maker-1 & co") & (model.price > 20))
    assert [item.price for item in dear.sort_by("-price").all()] == [28, 25, 22]
    assert model.find(model.about % "race").count() == 15
    assert len(model.find(~(model.maker == "maker-0 & co")).all()) == 20
    model.find(model.price == 7).first().update(price=70)
    model.find(model.price < 5).delete()
    assert [item.price for item in model.find().sort_by("price").page(23, 5)] == [29, 70]


# The second run compares the indexes with the models.
for _ in range(2):
    Migrator().run()
check(Bike)
check(Boat)
print("tags, ranges, words, sorting, pages, updates and deletes, in hashes and documents")
