"""Creates the data and the pretrained model of the quickstart apps. It runs in the apps' environment.

    python quickstart_data.py DIRECTORY

``huggingface`` is a cache that Hugging Face's own clients fill, from a hub that exists on loopback meanwhile.
``reviews`` is a directory of Parquet files. Each ``site-N`` has one site's table, and ``all-sites`` has them all.
"""

# ruff: noqa: PLC0415 - these libraries read their environment when they are imported

import hashlib
import http.server
import json
import os
import sys
import threading
from pathlib import Path
from urllib.parse import unquote, urlsplit

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from sklearn.datasets import load_digits

COMMIT = "1" * 40
SITE_BOUNDS = (0, 100, 300, 700, 1500)
VOCABULARY = 30


class Hub(http.server.BaseHTTPRequestHandler):
    """Serves the repositories under the server's ``root``, with the few routes that a download needs."""

    def do_GET(self):
        self.wfile.write(self.do_HEAD())

    def do_HEAD(self):
        content = self.content()
        self.send_response(404 if content is None else 200)
        if content is None:
            self.send_header("X-Error-Code", "EntryNotFound")
            content = b""
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", hashlib.sha256(content).hexdigest())
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        return content

    def content(self):
        route, is_hosted, rest = unquote(urlsplit(self.path).path).partition("/example/")
        if not is_hosted:
            return None
        name, *parts = rest.split("/")
        repository = self.server.root / name
        action, path = parts[:1], "/".join(parts[2:])

        if action == ["resolve"]:
            file = repository / path
            return file.read_bytes() if file.is_file() else None
        if not route.startswith("/api/") or path:
            return None

        files = sorted(repository.iterdir())
        if action == ["tree"]:
            answer = [{"type": "file", "path": file.name, "size": file.stat().st_size, "oid": COMMIT} for file in files]
        else:
            answer = {"id": f"example/{name}", "sha": COMMIT, "siblings": [{"rfilename": file.name} for file in files]}
        return json.dumps(answer).encode()


def write_table(path, **columns):
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({name: values.tolist() for name, values in columns.items()}), path)


def write_data(folder):
    pixels, labels = load_digits(return_X_y=True)
    for split, rows in (("train", slice(200, None)), ("test", slice(200))):
        write_table(folder / "hub" / "digits" / f"{split}.parquet", pixels=pixels[rows], label=labels[rows])

    table = np.column_stack([pixels, labels])
    for site in range(4):
        rows = table[SITE_BOUNDS[site] : SITE_BOUNDS[site + 1]]
        for name in (f"site-{site}", "all-sites"):
            (folder / name).mkdir(exist_ok=True)
            np.savetxt(folder / name / f"site-{site}.csv", rows, fmt="%d", delimiter=",")

    tokens = np.random.default_rng(0).integers(1, VOCABULARY, size=(500, 6))
    is_positive = tokens.mean(1) > VOCABULARY / 2
    write_table(folder / "reviews" / "train.parquet", input_ids=tokens, label=is_positive.astype(int))


def write_model(folder):
    sys.modules["torchvision"] = None  # transformers would import it, which can fail with a CPU-only PyTorch
    import torch
    from transformers import BertConfig, BertModel

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    BertModel(BertConfig(vocab_size=VOCABULARY, max_position_embeddings=8, **sizes)).save_pretrained(folder)


def fill_cache():
    """Download what the apps load, with the calls of docs/tutorials/flower-app.md."""
    import datasets
    import huggingface_hub

    datasets.config.USE_PARQUET_EXPORT = False  # that service has another host
    datasets.load_dataset("example/digits")
    huggingface_hub.snapshot_download("example/tiny-bert")


def main(folder):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub) as hub:
        hub.root = folder / "hub"
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        os.environ.update(
            HF_ENDPOINT=f"http://127.0.0.1:{hub.server_port}",
            HF_HOME=str(folder / "huggingface"),
            HF_HUB_OFFLINE="0",
            HF_HUB_DISABLE_TELEMETRY="1",
            HF_UPDATE_DOWNLOAD_COUNTS="0",
        )
        write_data(folder)
        write_model(hub.root / "tiny-bert")
        fill_cache()
        hub.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
