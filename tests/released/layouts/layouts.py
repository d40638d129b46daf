"""Generate folders and tables of images, text and speech from seeds.

Each layout is a function that fills a `Folder`, and states what the rules of docs/data.md make of it. After a change to
the files that one generates, run make_answers.py.
"""

from released.layouts.folder import Folder

SEEDS = 4  # for each layout
LAYOUTS = {}  # the kind of data and the function, by its name

VALID = ("val", "valid", "validation", "Val")
DEV = ("dev", "eval", "Dev")
HOLDOUT = ("holdout", "heldout")
DOCUMENTED = ("labels", "metadata", "manifest", "annotations", "train")
SPECIES = ("deer", "fox")  # no folder has these names


def layout(kind):
    def register(function):
        LAYOUTS[function.__name__] = kind, function
        return function

    return register


def generate(name: str, seed: int) -> tuple[str, Folder]:
    """Return the kind of data, and the folder."""
    kind, function = LAYOUTS[name]
    folder = Folder(name, seed)
    function(folder)
    return kind, folder


def extended(samples, *cells):
    return [(*sample, *cells) for sample in samples]


def numbered(f, samples):
    numbers = dict(zip(reversed(f.classes), range(1, 10), strict=False))
    return [(name, numbers[label]) for name, label in samples]


# ---- images: the usual layouts ----


@layout("images")
def class_folders(f):
    f.train = f.class_folders(f.pick("", "archive/", "train/"))


@layout("images")
def split_folders(f):
    parent = f.pick("", "archive/")
    f.train = f.class_folders(parent + f.pick("train/", "Training/", "seg_train/"))
    f.heldout = f.class_folders(f"{parent}{f.pick(*VALID, *DEV, *HOLDOUT, 'test')}/", 3)


@layout("images")
def kaggle(f):
    f.train = f.loose_images("train_images")
    f.table("train", "image_id label", [(name.split("/")[1].removesuffix(".pgm"), label) for name, label in f.train])
    f.table("sample_submission.csv", "image_id label", f.loose_images("test_images", 4))


@layout("images")
def a_table_in_each_split(f):
    f.train = f.loose_images("train")
    f.heldout = f.loose_images(f.pick("validation", "dev", "test"), 8)
    for samples in (f.train, f.heldout):
        split = samples[0][0].split("/")[0]
        f.table(f"{split}/metadata", "file_name label", [(name.split("/")[1], label) for name, label in samples])


@layout("images")
def a_column_of_splits(f):
    f.train = f.loose_images("images")
    f.heldout = f.loose_images("images", 8)
    rows = extended(f.train, "train") + extended(f.heldout, f.pick(*VALID, *DEV))
    f.table(f.pick("labels", "photos"), "path class split", rows + extended(f.loose_images("images", 4), "test"))


@layout("images")
def tables_without_a_header(f):
    suffix = f.pick("txt", "csv")
    f.train = f.loose_images("images")
    f.heldout = f.loose_images("images", 8)
    f.table(f"train.{suffix}", "", f.train)
    f.table(f"val.{suffix}", "", f.heldout)


@layout("images")
def two_tables_for_one_split(f):
    samples = f.loose_images("images")
    f.table("train.csv", "file label", samples)
    f.table(f.pick("train_old.csv", "train2.tsv"), "file label", samples[:12])
    f.is_refused = True


# ---- images: predictions ----


@layout("images")
def predictions_beside_class_folders(f):
    f.train = f.class_folders()
    rows = extended(f.labelled([name for name, _ in f.train]), 0.9)
    f.warns_of = [f.table(f.pick("classes.csv", "out.jsonl", "labels.csv"), "file class probability", rows)]


@layout("images")
def predictions_of_other_classes(f):
    f.train = f.class_folders()
    rows = extended(f.labelled([name for name, _ in f.train], SPECIES), 0.9)
    f.warns_of = [f.table(f.pick("pseudo.csv", "species.jsonl"), "file class probability", rows)]


@layout("images")
def predictions_as_the_only_labels(f):
    rows = extended(f.loose_images("images"), 0.9)
    f.table(f.pick("labels.csv", "pseudo.csv"), "file class probability", rows)
    f.is_refused = True


@layout("images")
def corrected_predictions(f):
    f.train = f.loose_images("images")
    rows = [(name, "cat", 0.9, label) for name, label in f.train]
    f.table(f.pick("labels", "checked"), "file class probability truth", rows)
    f.options = {"label_column": "truth"}


@layout("images")
def predictions_that_the_user_names(f):
    f.train = f.loose_images("images")
    name = f.table(f.pick("pseudo.csv", "predictions.jsonl"), "file class probability", extended(f.train, 0.9))
    if f.pick(True, False):
        f.data = name
    else:
        f.options = {"manifests": [name]}


@layout("images")
def the_columns_of_predictions_in_another_order(f):
    f.train = f.loose_images("images")
    header = f.pick("file class annotator probability", "file class source probability")
    f.table(f.pick("labels", "photos"), header, extended(f.train, "ann", 0.9))


@layout("images")
def a_column_of_predictions_in_a_documented_table(f):
    f.train = f.labelled([name for name, _ in f.class_folders()], SPECIES)
    f.table(f.pick(*DOCUMENTED), f"file label {f.pick('pred', 'predicted')}", extended(f.train, "fox"))


@layout("images")
def a_column_of_predictions_in_the_validation_table(f):
    f.train = f.loose_images("images")
    f.heldout = f.loose_images("images", 8)
    f.table("train", "file label", f.train)
    f.table(f.pick("val_checked", "dev_v2"), "file label predicted", extended(f.heldout, "cat"))


# ---- images: tables beside class folders ----


@layout("images")
def other_labels_for_all_images(f):
    f.train = f.labelled([name for name, _ in f.class_folders()], SPECIES)
    f.table(f.pick(*DOCUMENTED), "file label", f.train)


@layout("images")
def other_labels_for_a_few_images(f):
    names = [name for name, _ in f.class_folders(f.pick("", "train/"), 20)]
    f.train = f.labelled(f.rng.sample(names, f.pick(6, 10, 16)), SPECIES)
    f.warns_of = [f.table(f.pick(*DOCUMENTED), "file label", f.train)]


@layout("images")
def other_labels_for_a_few_images_of_each_split(f):
    f.train = f.labelled([name for name, _ in f.class_folders("train/", 20)][::4], SPECIES)
    f.heldout = f.labelled([name for name, _ in f.class_folders("val/")][::4], SPECIES)
    f.warns_of = [f.table("train", "file label", f.train)]
    f.table("val", "file label", f.heldout)


@layout("images")
def the_names_of_the_folders_for_a_few_images(f):
    f.train = f.class_folders()
    f.warns_of = [f.table(f.pick(*DOCUMENTED), "file label", f.train[::4])]


@layout("images")
def a_table_without_a_documented_name(f):
    f.train = f.class_folders(f.pick("", "train/"))
    rows = f.labelled([name for name, _ in f.train], SPECIES)
    f.warns_of = [f.table(f.pick("to_review", "labels_old"), "file label", rows)]


@layout("images")
def class_numbers_for_the_training_folders(f):
    f.train = f.class_folders("train/")
    f.heldout = f.class_folders("val/", 3)
    f.warns_of = [f.table(f.pick("train", "train_labels"), "image label", numbered(f, f.train))]


@layout("images")
def class_numbers_for_all_folders(f):
    f.train = f.class_folders()
    f.warns_of = [f.table(f.pick(*DOCUMENTED), "image label", numbered(f, f.train))]


@layout("images")
def class_numbers_for_loose_validation_images(f):
    f.train = f.class_folders("train/")
    f.heldout = f.loose_images("val", 8)
    f.warns_of = [f.table("train", "image label", numbered(f, f.train))]
    f.table("val", "image label", numbered(f, f.heldout))


@layout("images")
def numbers_that_are_other_classes(f):
    f.train = f.labelled([name for name, _ in f.class_folders()], ["0", "1"])
    f.table(f.pick(*DOCUMENTED), "image label", f.train)


# ---- images: folders that may be classes ----


@layout("images")
def a_class_with_the_name_of_results(f):
    label = f.pick("outputs", "results", "reports", "notes", "checkpoints")
    f.train = f.class_folders(least=20) + f.labelled(f.images(label, f.pick(5, 8, 20)), [label])
    f.warns_of = [label]


@layout("images")
def a_class_named_train_beside_one_like_notes(f):
    for label in ("train", f.pick("plots", "notes")):
        f.train += f.labelled(f.images(label, 12), [label])


@layout("images")
def a_far_smaller_folder_of_results(f):
    f.train = f.class_folders(least=20)
    f.warns_of = [f.pick("outputs", "results", "reports", "plots")]
    f.images(f.warns_of[0], f.pick(1, 3))


@layout("images")
def the_folder_of_a_tool(f):
    f.train = f.class_folders()
    f.warns_of = [f.pick("wandb", "mlruns", "lightning_logs")]
    f.images(f"{f.warns_of[0]}/media", f.pick(2, 30))


@layout("images")
def many_results_beside_splits(f):
    parent = f.pick("", "archive/")
    f.train = f.class_folders(f"{parent}train/")
    f.heldout = f.class_folders(f"{parent}val/", 3)
    f.warns_of = [f.pick("outputs", "results")]
    f.images(f.warns_of[0], 30)


@layout("images")
def many_results_beside_a_table(f):
    f.train = f.loose_images("photos")
    f.table(f.pick("labels", "list"), "file label", f.train)
    f.images(f.pick("outputs", "results"), 20)
    f.images("reports/week1", f.pick(0, 8))


# ---- images: the held-out split ----


@layout("images")
def dev_and_test_folders(f):
    f.train = f.class_folders("train/")
    f.heldout = f.class_folders(f"{f.pick(*DEV)}/", 3)
    f.class_folders("test/", 3)


@layout("images")
def a_dev_table_and_test_folders(f):
    f.train = f.class_folders("train/")
    split = f.pick(*DEV)
    f.heldout = f.loose_images(split, 8)
    f.table(split, "file label", f.heldout)
    f.class_folders("test/", 3)


@layout("images")
def holdout_and_test_folders(f):
    f.train = f.class_folders("train/")
    f.heldout = f.class_folders("test/", 3)
    f.warns_of = [f.pick(*HOLDOUT)]
    f.class_folders(f"{f.warns_of[0]}/", 3)


@layout("images")
def holdout_and_test_tables(f):
    f.train = f.loose_images("images")
    f.heldout = f.loose_images("images", 8)
    f.table("train", "file label", f.train)
    f.table(f.pick(*HOLDOUT), "file label", f.heldout)
    f.table("test", "file label", f.loose_images("images", 8))


@layout("images")
def val_and_dev_in_a_column(f):
    f.train = f.loose_images("images")
    f.heldout = f.loose_images("images", 8)
    f.warns_of = [f.pick(*DEV, *HOLDOUT)]
    others = extended(f.loose_images("images", 8), f.warns_of[0])
    f.table("labels", "file label split", extended(f.train, "train") + extended(f.heldout, "val") + others)


@layout("images")
def an_eval_folder_without_classes(f):
    f.train = f.class_folders("train/")
    f.heldout = f.class_folders("test/", 3)
    f.images(f.pick("eval", "eval/plots"), 2)
    f.warns_of = ["eval"]


# ---- running text ----


def add_text(f, name):
    samples = [(text, "") for text, _ in f.texts(6)]
    if name.endswith(".txt"):
        f.lines(name, [text for text, _ in samples])
    else:
        f.table(name, "text", [(text,) for text, _ in samples])
    return samples


def add_generated_text(f, name, header):
    samples = [(text, "") for text, _ in f.texts(6)]
    f.table(name, header, [[text if column == "text" else "x" for column in header.split()] for text, _ in samples])
    return samples


@layout("text")
def text_with_splits(f):
    suffix = f.pick(".txt", ".jsonl", ".csv")
    f.train = add_text(f, f"train{suffix}")
    f.heldout = add_text(f, f.pick("valid", "val", "dev", "eval") + suffix)
    add_text(f, f"test{suffix}")


@layout("text")
def text_with_holdout(f):
    suffix = f.pick(".txt", ".jsonl")
    f.train = add_text(f, f"train{suffix}")
    f.heldout = add_text(f, f.pick(*HOLDOUT) + suffix)


@layout("text")
def text_with_holdout_and_test(f):
    suffix = f.pick(".txt", ".jsonl")
    f.train = add_text(f, f"train{suffix}")
    f.heldout = add_text(f, f"test{suffix}")
    f.warns_of = [f.pick(*HOLDOUT) + suffix]
    add_text(f, f.warns_of[0])


@layout("text")
def text_beside_the_output_of_predict(f):
    suffix = f.pick(".csv", ".jsonl")
    parent = f.pick("", "train/")
    f.train = add_text(f, f"{parent}human{suffix}")
    f.heldout = []
    f.warns_of = [f"generated{suffix}"]
    add_generated_text(f, f"{parent}generated{suffix}", "input prompt text finish_reason")


@layout("text")
def text_of_another_generator(f):
    header = f.pick("input prompt finish_reason text", "model input prompt text finish_reason")
    f.train = add_generated_text(f, "train/generated.jsonl", header) + add_text(f, "train/human.jsonl")
    f.heldout = add_text(f, "valid.jsonl")


@layout("text")
def generated_text_that_the_user_names(f):
    f.data = f.pick("generated.jsonl", "out.csv")
    f.train = add_generated_text(f, f.data, "input prompt text finish_reason")
    f.heldout = []


# ---- labelled text ----


@layout("labelled text")
def one_table_of_texts(f):
    f.train = f.texts()
    f.table(f.pick("reviews", "train"), "text label", f.train)


@layout("labelled text")
def texts_in_class_folders(f):
    f.train = f.texts()
    f.heldout = f.texts(8)
    for split, samples in (("train", f.train), (f.pick("val", "dev", "eval"), f.heldout)):
        for number, (text, label) in enumerate(samples):
            f.lines(f"{split}/{label}/{number}.txt", [text])


@layout("labelled text")
def texts_with_dev_and_test(f):
    f.train = f.texts()
    f.heldout = f.texts(8)
    f.table("train.csv", "text label", f.train)
    f.table(f.pick("dev.csv", "eval.csv"), "text label", f.heldout)
    f.table("test.csv", "text label", f.texts(8))


@layout("labelled text")
def texts_with_holdout_and_test(f):
    f.train = f.texts()
    f.heldout = f.texts(8)
    f.table("train.csv", "text label", f.train)
    f.table("test.csv", "text label", f.heldout)
    f.warns_of = [f.table(f"{f.pick(*HOLDOUT)}.csv", "text label", f.texts(8))]


@layout("labelled text")
def texts_with_holdout_and_an_unlabelled_test(f):
    f.train = f.texts()
    f.heldout = f.texts(8)
    f.table("train.csv", "text label", f.train)
    f.table(f"{f.pick(*HOLDOUT)}.csv", "text label", f.heldout)
    f.warns_of = [f.table("test.csv", "text", [(text,) for text, _ in f.texts(8)])]


# ---- speech ----


@layout("speech")
def common_voice(f):
    f.train = f.recordings("clips")
    f.heldout = f.recordings("clips", 4)
    test = f.recordings("clips", 4)
    for name, samples in {"train": f.train, f.pick("dev", "eval", "val"): f.heldout, "test": test}.items():
        f.table(name, "path sentence", [(name.removeprefix("clips/"), text) for name, text in samples])


@layout("speech")
def transcripts_beside_recordings(f):
    f.train = f.recordings("train")
    f.heldout = f.recordings(f.pick(*VALID, *DEV, *HOLDOUT), 4)
    for name, text in f.train + f.heldout + f.recordings("test", 4):
        f.lines(name.replace(".wav", ".txt"), [text])


@layout("speech")
def a_manifest_with_phones(f):
    f.train = f.recordings("wav")
    if f.pick(True, False):
        f.table(f.pick("metadata", "corpus"), "file text phones", extended(f.train, "G OW"))
    else:
        f.table(f.pick("metadata", "corpus"), "file phones text", [(name, "G OW", text) for name, text in f.train])


@layout("speech")
def only_the_dev_table_has_phones(f):
    f.train = f.recordings("wav")
    f.heldout = f.recordings("wav", 4)
    f.table("train", "file text", f.train)
    f.table(f.pick("dev", "dev_aligned"), "file phones text", [(name, "G OW", text) for name, text in f.heldout])


@layout("speech")
def recognized_phones_beside_a_manifest(f):
    f.train = f.recordings("wav")
    f.table("train.csv", "file text", f.train)
    if f.pick(True, False):
        f.warns_of = [f.table("heard.csv", "file phones", [(name, "G OW") for name, _ in f.train])]
    else:
        rows = [(name, "G OW", name, text) for name, text in f.train]
        f.warns_of = [f.table("train_heard.csv", "file phones input_file text", rows)]
