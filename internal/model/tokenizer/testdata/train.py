"""Trains a tokenizer in SentencePiece's style on some text files: train.py OUTPUT FILE..."""

import json
import sys

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers


def main() -> None:
    tokenizer = Tokenizer(models.BPE(unk_token="<unk>", fuse_unk=True, byte_fallback=True))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(split=False)  # so that some tokens span words
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    special = ["<unk>", "<s>", "</s>"]
    reserved = special + [f"<0x{b:02X}>" for b in range(256)]
    tokenizer.train(sys.argv[2:], trainers.BpeTrainer(vocab_size=6000, special_tokens=reserved, show_progress=False))
    file = json.loads(tokenizer.to_str())
    file["added_tokens"] = file["added_tokens"][: len(special)]
    with open(sys.argv[1], "w") as output:
        json.dump(file, output)


if __name__ == "__main__":
    main()
