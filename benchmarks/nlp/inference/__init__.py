"""`evaluate` and `predict` for language models, chat models and text classifiers."""

from benchmarks.nlp.corpora import CORPORA
from benchmarks.nlp.inference.classifier import TextClassifier
from benchmarks.nlp.inference.language_model import LanguageModel

MODELS = {**dict.fromkeys(CORPORA, LanguageModel), "passages": TextClassifier}
