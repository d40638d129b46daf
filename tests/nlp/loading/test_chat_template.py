"""Cached frames find the same answers as rendering does, with fewer renderings."""

import random

import pytest
from support.dialogues import save_tokenizer, write

from benchmarks.nlp.loading.chat_template import Conversation
from benchmarks.nlp.loading.dialogues import Dialogues
from benchmarks.nlp.loading.messages import exchange

PLAIN = "{% for m in messages %}{{ m.role }}:{{ m.content }}</s> {% endfor %}"
PLAIN += "{{ 'assistant:' if add_generation_prompt }}"
TEMPLATES = {
    "plain": PLAIN,
    "trims": PLAIN.replace("content", "content | trim"),
    "drops thoughts": PLAIN.replace("content", "content.split('</think>')[-1]"),
    "opens a thought on request": PLAIN + "{{ '<think>' if add_generation_prompt and 'why' in messages[-1].content }}",
    "refuses outlines": "{{ raise_exception('no') if 'slot' in messages | string }}" + PLAIN,
}


def records(tokenizer, paths=()):
    return Dialogues(paths, None, (), ("messages",), tokenizer, tokenizer.chat_template, answers_only=True)


@pytest.mark.parametrize("template", TEMPLATES)
def test_frames_change_nothing(tmp_path, monkeypatch, template):
    words = ["why", "é", " ", "\n", "<think>a</think>b", "</s>", "\\1"]
    draw = random.Random(0)
    chats = [exchange("why", "<think>a")]
    for turns in [1, 2, 3] * 10:
        contents = ["".join(draw.choices(words, k=2)) for _ in range(2 * turns)]
        chats.append([message for at in range(0, 2 * turns, 2) for message in exchange(*contents[at : at + 2])])
    path = write(tmp_path / "a.jsonl", [{"messages": chat} for chat in chats])
    text = records(save_tokenizer(tmp_path, TEMPLATES[template]), (path,))
    with_frames = list(text.parts())
    monkeypatch.setattr(Conversation, "_fits_frames", False)
    assert with_frames == list(text.parts())


def test_a_conversation_of_a_known_shape_is_rendered_twice(tmp_path, monkeypatch):
    tokenizer = save_tokenizer(tmp_path, PLAIN)
    first = write(tmp_path / "a.jsonl", [{"messages": exchange("a", "b") * 4}])
    second = write(tmp_path / "b.jsonl", [{"messages": exchange("c d", "e") * 4}])
    list(records(tokenizer, (first,)).parts())
    calls = []
    apply = tokenizer.apply_chat_template
    monkeypatch.setattr(tokenizer, "apply_chat_template", lambda *a, **k: calls.append(a) or apply(*a, **k))
    text = records(tokenizer, (second,))
    assert text.size == 1 and not calls
    (part,) = text.parts()
    assert [part.text[start:end] for start, end in part.answers] == ["e</s>"] * 4
    assert len(calls) == 2
