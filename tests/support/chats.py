"""A chat task on a few conversations, and a tiny model for it."""

from benchmarks.nlp.chat_task import ChatTask
from support.dialogues import save_tokenizer, transformers, write
from support.sample_text import recipe

TURNS = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}</s> {% endfor %}"
TEMPLATE = TURNS + "{{ 'a:' if add_generation_prompt }}"
# Only `whole_answers` trains the space before an answer
SPACED = "{% for m in messages %}{{ m.content ~ ':' if m.role == 'user' else ' ' ~ m.content ~ '</s>' }}{% endfor %}"
COUNTING = [{"prompt": str(number), "completion": "x" * number} for number in range(1, 21)]


def chat_task(folder, records, template=TEMPLATE, **options):
    save_tokenizer(folder, template)
    options = {"vocabulary": None, "tokenizer": str(folder / "tokenizer"), "block_size": 64} | options
    return ChatTask(recipe("chat", write(folder / "a.jsonl", records), data_options=options, batch_size=1))


def small_model():
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=258, n_embd=8, n_layer=1, n_head=1)).eval()
