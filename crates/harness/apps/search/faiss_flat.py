"""Prints the CPU time in milliseconds of one search in Faiss' flat index, on one thread.

The arguments are the numbers of vectors, dimensions, results and queries.
"""

import sys
import time

import faiss
import numpy

WARM_UP_SEARCHES = 3


def measure(vectors: int, dimensions: int, nearest: int, queries: int) -> float:
    faiss.omp_set_num_threads(1)
    random = numpy.random.default_rng(1)
    index = faiss.IndexFlatL2(dimensions)
    index.add(random.random((vectors, dimensions), dtype=numpy.float32))
    batches = random.random((queries, 1, dimensions), dtype=numpy.float32)
    for batch in batches[:WARM_UP_SEARCHES]:
        index.search(batch, nearest)
    # The time of the process would include the idle threads of OpenBLAS, which spin.
    began = time.thread_time()
    for batch in batches:
        index.search(batch, nearest)
    return (time.thread_time() - began) * 1000 / queries


print(measure(*map(int, sys.argv[1:])))
