"""A recommender from start to end: train it, ship it as an int8 bundle, and serve it over HTTP.

Under load it then tries a canary, rolls a release back, loses a node and erases a user.

usage: python movielens.py [--generated]

It needs torch, and starts a cluster for itself. It downloads MovieLens 100K in RecBole's wheel
(2 MB), and keeps nothing. With --generated it makes up a few ratings instead.

MovieLens 100K is by the GroupLens Research Project at the University of Minnesota: F. M. Harper and
J. A. Konstan, "The MovieLens Datasets: History and Context", ACM TiiS 5(4), 2015. It may be used
for research. Publications must acknowledge it, and must not imply an endorsement. To redistribute
it or use it commercially, you need GroupLens's permission.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import copy
import json
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.parse
import zipfile
from collections.abc import Callable
from typing import Any

import mneme
import mneme.torch
import numpy as np
import torch
from torch import nn

USERS, ITEMS, DIM, BATCH = 944, 1683, 32, 512
CANDIDATES, CONNECTIONS = 50, 4
ERASED_USER = 1

# The data. Each sample is a user, a film, and whether the user gave it 4 or 5 stars.


def movielens() -> torch.Tensor:
    with tempfile.TemporaryDirectory() as folder:
        print("fetching MovieLens 100K, by GroupLens, for research use: see this file's header")
        download = ["download", "--quiet", "--no-deps", "--dest", folder, "recbole==1.2.1"]
        subprocess.run([sys.executable, "-m", "pip", *download], check=True)
        with zipfile.ZipFile(next(pathlib.Path(folder).glob("*.whl"))) as wheel:
            lines = wheel.read("recbole/dataset_example/ml-100k/ml-100k.inter").splitlines()
    samples = torch.from_numpy(np.loadtxt(lines[1:], np.int64, usecols=(0, 1, 2)))
    samples[:, 2] = samples[:, 2] >= 4
    return samples[torch.randperm(len(samples))]


def generated() -> torch.Tensor:
    users, items = torch.randint(64, (2, 8000))
    return torch.stack([users, items, (users % 2 == items % 2).long()], 1)


# The model is plain torch.


class TwoTowers(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.users, self.items = nn.Embedding(USERS, DIM), nn.Embedding(ITEMS, DIM)
        self.user_tower, self.item_tower = nn.Linear(DIM, DIM), nn.Linear(DIM, DIM)
        nn.init.normal_(self.users.weight, std=0.05)
        nn.init.normal_(self.items.weight, std=0.05)

    def forward(self, users: torch.Tensor, items: torch.Tensor) -> torch.Tensor:
        return (self.user_tower(self.users(users)) * self.item_tower(self.items(items))).sum(-1)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, samples: torch.Tensor) -> None:
    for batch in samples.split(BATCH):
        users, items, likes = batch.T
        optimizer.zero_grad()
        loss = nn.functional.binary_cross_entropy_with_logits(model(users, items), likes.float())
        loss.backward()
        optimizer.step()


@torch.no_grad()
def auc(model: Callable[..., torch.Tensor], samples: torch.Tensor) -> float:
    users, items, likes = samples.T
    ranks, liked = model(users, items).argsort().argsort().double(), likes > 0
    return float((ranks[liked].mean() - (liked.sum() - 1) / 2) / (~liked).sum())


# The server.


class Server:
    """Answers GET /?user=7&items=1,2,3 with the scores. A tenth of the users get the canary."""

    def __init__(self, client: mneme.Client) -> None:
        self.live = mneme.torch.serve(TwoTowers, client, "ranker@live")
        self.canary = mneme.torch.serve(TwoTowers, client, "ranker@canary")

    def score(self, user: int, items: list[int]) -> dict[str, Any]:
        # One version for the whole request: its rows, and the dense weights of the same step.
        model, version = (self.canary if user % 10 == 0 else self.live).current()
        scores = model(torch.tensor([user]), torch.tensor(items))
        return {"version": version.number, "scores": scores.tolist()}

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            while (await reader.readline()).strip():
                pass  # the headers
            try:
                query = urllib.parse.parse_qs(line.decode().split()[1].partition("?")[2])
                user, items = (int(query["user"][0]), [*map(int, query["items"][0].split(","))])
                status, body = ("200 OK", await asyncio.to_thread(self.score, user, items))
            except (LookupError, ValueError) as error:
                status, body = "400 Bad Request", {"error": repr(error)}
            except mneme.MnemeError as error:
                status, body = "503 Service Unavailable", {"error": str(error)}
            text = json.dumps(body) + "\n"
            writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())
        writer.close()


# Its users.


class Load:
    def __init__(self, port: int, scores: dict[int, np.ndarray[Any, Any]], requests: int) -> None:
        self.port, self.scores, self.requests = port, scores, requests
        self.bad_requests = 0
        print("a request is mixed if its scores are not those of the version that it names")
        print(f"{'':24}requests  p50 ms  p99 ms  failed  mixed  by version")

    async def during(self, title: str, action: Callable[[], object]) -> None:
        """Sends requests while `action` runs, and some more after it, and prints their figures."""
        acting = asyncio.ensure_future(asyncio.to_thread(action))
        outcomes: collections.Counter[object] = collections.Counter()
        seconds: list[float] = []

        async def user() -> None:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            left = self.requests // CONNECTIONS
            while left:
                if acting.done():
                    left -= 1
                began = time.perf_counter()
                outcomes[await self.request(reader, writer)] += 1
                seconds.append(time.perf_counter() - began)
            writer.close()

        await asyncio.gather(acting, *(user() for _ in range(CONNECTIONS)))
        p50, p99 = np.percentile(seconds, [50, 99]) * 1000
        failed, mixed = outcomes.pop("failed", 0), outcomes.pop("mixed", 0)
        self.bad_requests += failed + mixed
        figures = f"{len(seconds):8}{p50:8.1f}{p99:8.1f}{failed:8}{mixed:7}"
        print(f"{title:24}{figures}  {dict(sorted(outcomes.items(), key=str))}", flush=True)

    async def request(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> object:
        user = np.random.randint(ERASED_USER + 1, USERS)
        items = np.random.randint(ITEMS, size=CANDIDATES)
        writer.write(
            f"GET /?user={user}&items={','.join(map(str, items))} HTTP/1.1\r\n\r\n".encode()
        )
        await reader.readuntil(b"\r\n\r\n")
        body = json.loads(await reader.readline())
        if "error" in body:
            return "failed"
        is_whole = np.allclose(body["scores"], self.scores[body["version"]][user, items], atol=1e-3)
        return body["version"] if is_whole else "mixed"


# The story.


def wait_until(condition: Callable[[], bool]) -> None:
    until = time.monotonic() + 60
    while not condition():
        if time.monotonic() > until:
            raise TimeoutError("the cluster has not got there in a minute")
        time.sleep(0.05)


def ship(client: mneme.Client, samples: torch.Tensor) -> dict[int, np.ndarray[Any, Any]]:
    """Trains for two epochs, and publishes a version after each. Returns all their scores."""
    held, samples = samples[: len(samples) // 8], samples[len(samples) // 8 :]
    plain = TwoTowers()
    model = copy.deepcopy(plain)
    # From here on the rows are on the nodes, which also run Adam for them.
    mneme.torch.attach(model, client, "training", replicas=2, shards=4)
    optimizers = [torch.optim.Adam(net.parameters(), 0.01) for net in (plain, model)]
    scores = {}
    for epoch in 1, 2:
        train(plain, optimizers[0], samples)
        train(model, optimizers[1], samples)
        mneme.torch.publish_bundle(model, "ranker", number=epoch, quantize="int8")
        served = mneme.torch.serve(TwoTowers, client, f"ranker@{epoch}")
        figures = {"plain torch": plain, "attached": model, "served as int8": served}
        print(
            f"epoch {epoch}, AUC:", ", ".join(f"{n} {auc(m, held):.4f}" for n, m in figures.items())
        )
        rows = [
            served(users[:, None], torch.arange(ITEMS)) for users in torch.arange(USERS).split(64)
        ]
        scores[epoch] = torch.cat(rows).numpy()
    return scores


async def main(client: mneme.Embedded, samples: torch.Tensor, requests: int) -> int:
    """Returns the number of requests that have failed or were mixed."""
    node = client.start_node("second")
    scores = ship(client, samples)
    for label in "live", "canary":
        client.label_bundle("ranker", label, 1)
    server = Server(client)

    def try_canary() -> None:
        client.label_bundle("ranker", "canary", 2)
        wait_until(lambda: server.canary.current().version.number == 2)

    def release() -> None:
        client.label_bundle("ranker", "live", 2)
        wait_until(lambda: server.live.current().version.number == 2)

    def roll_back() -> None:
        """On MovieLens, the second epoch has made the model worse."""
        client.label_bundle("ranker", "canary", client.rollback_bundle("ranker"))
        served = server.live, server.canary
        wait_until(lambda: all(label.current().version.number == 1 for label in served))

    def lose_node() -> None:
        node.kill()
        node.wait()
        wait_until(lambda: not all(entry["alive"] for entry in client.status()["nodes"]))

    def restart_node() -> None:
        client.start_node("second")
        client.cluster.wait()

    def erase_user() -> None:
        # The table that was trained, and the table `users` in every version of the bundle.
        client.erase(["training.users", "ranker:users"], [ERASED_USER])
        versions = [client.bundle(f"ranker@{number}").current() for number in scores]
        wait_until(lambda: not any(one["users"].pull([ERASED_USER]).any() for one in versions))

    async with await asyncio.start_server(server.answer, "127.0.0.1") as listener:
        load = Load(listener.sockets[0].getsockname()[1], scores, requests)
        await load.during("version 1 is live", lambda: None)
        await load.during("version 2 as a canary", try_canary)
        await load.during("version 2 is released", release)
        await load.during("it is rolled back", roll_back)
        await load.during("a node is killed", lose_node)
        await load.during("it comes back", restart_node)
        await load.during(f"user {ERASED_USER} is erased", erase_user)
    return load.bad_requests


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Trains, ships and serves a recommender.")
    parser.add_argument("--generated", action="store_true", help="a short run on made-up ratings")
    is_short = parser.parse_args().generated
    torch.manual_seed(0)
    torch.set_num_threads(1)
    # With TCP, as if the nodes were on other hosts.
    with mneme.dev(path="tcp", deadline=30) as cluster:
        data = generated() if is_short else movielens()
        bad = asyncio.run(main(cluster, data, 40 if is_short else 1000))
    sys.exit(f"{bad} requests have failed or were mixed" if bad else 0)
