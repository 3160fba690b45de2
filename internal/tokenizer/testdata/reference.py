"""Answers a JSON request on stdin with what transformers makes of it: reference.py MODEL_FOLDER."""

import json
import sys

from transformers import AutoTokenizer


def main() -> None:
    tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
    request = json.load(sys.stdin.buffer)
    chats = request["chats"] or []
    json.dump(
        {
            "ids": [tokenizer.encode(text) for text in request["texts"]],
            "chats": [tokenizer.apply_chat_template(c, add_generation_prompt=True, tokenize=False) for c in chats],
            "chat_ids": [tokenizer.apply_chat_template(c, add_generation_prompt=True, return_dict=False) for c in chats],
            "tokens": [tokenizer.decode([i], skip_special_tokens=True) for i in range(len(tokenizer))],
            "eos": tokenizer.eos_token_id,
        },
        sys.stdout,
    )


if __name__ == "__main__":
    main()
