"""Answers a JSON request on stdin with what transformers makes of it: reference.py MODEL_FOLDER."""

import json
import sys

from transformers import AutoTokenizer


def main() -> None:
    tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
    request = json.load(sys.stdin.buffer)
    chats = request["chats"] or []
    letter = tokenizer.convert_tokens_to_ids("a")
    json.dump(
        {
            "ids": [tokenizer.encode(text) for text in request["texts"]],
            "chats": [tokenizer.apply_chat_template(c, add_generation_prompt=True, tokenize=False) for c in chats],
            "chat_ids": [tokenizer.apply_chat_template(c, add_generation_prompt=True, return_dict=False) for c in chats],
            # After a letter, because SentencePiece's decoder drops the space at the start of a text.
            "tokens": [tokenizer.decode([letter, i], skip_special_tokens=True)[1:] for i in range(len(tokenizer))],
            "eos": tokenizer.eos_token_id,
        },
        sys.stdout,
    )


if __name__ == "__main__":
    main()
