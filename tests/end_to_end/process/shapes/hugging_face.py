"""LoRA with Hugging Face's trainer, on streamed data. It resumes from its latest checkpoint."""

import os
import sys

from parts import BATCH_SIZE, TRAIN_SAMPLES, VAL_SAMPLES, Texts, create_language_model
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from p2pfl_node import federate_trainer

site = int(sys.argv[1])
val_set = list(Texts(VAL_SAMPLES, seed=10 + site))

arguments = TrainingArguments(
    "output",
    max_steps=10 + 2 * site,
    per_device_train_batch_size=BATCH_SIZE,
    learning_rate=0.02,
    adam_epsilon=1e-3,
    save_steps=2,
    save_total_limit=2,
    seed=site,
    use_cpu=True,
    report_to="none",
)
trainer = Trainer(
    create_language_model(), arguments, train_dataset=Texts(TRAIN_SAMPLES[site], seed=site), eval_dataset=val_set
)

federate_trainer(trainer, train_samples=TRAIN_SAMPLES[site], val_samples=len(val_set))
trainer.train(resume_from_checkpoint=get_last_checkpoint("output") if os.path.isdir("output") else None)
