"""A LangGraph run whose node dies in its second step. `resume` finishes it on another node."""

import operator
import os
import sys
from typing import Annotated, Any, TypedDict

from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import END, START, StateGraph
from redis.exceptions import ConnectionError
from redisvl.exceptions import RedisVLError

CONFIG = {"configurable": {"thread_id": "order-1"}}
STEPS = ["plan", "act", "report"]
IS_FIRST_TRY = sys.argv[1] == "start"


class State(TypedDict):
    log: Annotated[list[str], operator.add]


def step(name: str) -> Any:
    def run(_state: State) -> State:
        if IS_FIRST_TRY and name == "act":
            print("midway", flush=True)
            # The input ends when the node is dead.
            sys.stdin.read()
        return {"log": [f"{name} in {sys.argv[1]}"]}

    return run


graph = StateGraph(State)
for name in STEPS:
    graph.add_node(name, step(name))
for source, target in zip([START, *STEPS], [*STEPS, END], strict=True):
    graph.add_edge(source, target)

with RedisSaver.from_conn_string(os.environ["REDIS_URL"]) as saver:
    saver.setup()
    app = graph.compile(checkpointer=saver)
    if IS_FIRST_TRY:
        try:
            app.invoke({"log": []}, CONFIG, durability="sync")
        except (ConnectionError, RedisVLError) as error:
            assert isinstance(error, ConnectionError) or "Connection refused" in str(error), error
            print("the run has lost its node")
        else:
            sys.exit("the run has ended although its node is dead")
    else:
        log = app.invoke(None, CONFIG, durability="sync")["log"]
        assert log == ["plan in start", "act in resume", "report in resume"], log
        history = [state.next for state in app.get_state_history(CONFIG)]
        assert history == [(), ("report",), ("act",), ("plan",), (START,)], history
        saver.delete_thread("order-1")
        assert not list(saver.list(CONFIG))
        print("resumed after its first step, with its whole history")
