"""`evaluate` and `predict` for language models, chat models and text classifiers."""

from benchmarks.nlp.inference.classifier import TextClassifier
from benchmarks.nlp.inference.language_model import LanguageModel
from benchmarks.nlp.loading.corpora import CORPORA

MODELS = {**dict.fromkeys(CORPORA, LanguageModel), "passages": TextClassifier}
