"""Federated training with the Hugging Face Trainer: hugging_face_trainer.py SHARD SHARDS.

The model is small and untrained, so that the example runs anywhere. Load your own with
``AutoModelForSequenceClassification.from_pretrained``. To exchange only adapters, see lora.py.
"""

import sys
import tempfile

import torch

from p2pfl_node import Site, declare_operators

declare_operators()  # transformers imports torchvision, which otherwise fails with a CPU-only PyTorch

import transformers  # noqa: E402 - see above

shard = int(sys.argv[1])
rng = torch.Generator().manual_seed(shard)
words = torch.randint(ord("a"), ord("z") + 1, (600, 12), generator=rng)
rows = [{"input_ids": word, "labels": int(ord("a") in word)} for word in words]  # does the word have an "a"?
training = rows[:500]
validation = rows[500:]

torch.manual_seed(0)
model = transformers.BertForSequenceClassification(
    transformers.BertConfig(
        vocab_size=128, hidden_size=32, num_hidden_layers=1, num_attention_heads=2, intermediate_size=64
    )
)


def compute_metrics(prediction: transformers.EvalPrediction) -> dict[str, float]:
    return {"accuracy": (prediction.predictions.argmax(1) == prediction.label_ids).mean()}


with Site() as site, tempfile.TemporaryDirectory() as output_dir:
    for work in site.work(first=model.state_dict()):
        model.load_state_dict(work.weights)
        arguments = transformers.TrainingArguments(
            output_dir,
            num_train_epochs=work.epochs,
            learning_rate=5e-3,
            per_device_train_batch_size=16,
            seed=work.study_round,  # with one seed, every round would have the same batches
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        trainer = transformers.Trainer(
            model, arguments, train_dataset=training, eval_dataset=validation, compute_metrics=compute_metrics
        )

        results = trainer.evaluate()  # of the global model, so before training
        metrics = {name: results[name] for name in ("eval_loss", "eval_accuracy")}
        if work.epochs:
            trainer.train()
        work.submit(model.state_dict(), samples=len(training), metrics=metrics, validation_samples=len(validation))
