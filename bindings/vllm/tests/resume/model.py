"""model.py FOLDER writes a tiny random dense model that takes images. Its tokenizer has the markers of several models' parsers."""

import sys

import torch
import transformers
from tokenizers import AddedToken

MARKERS = """<think> </think> <tool_call> </tool_call> <arg_key> </arg_key> <arg_value> </arg_value> <｜tool▁calls▁begin｜>
<｜tool▁calls▁end｜> <｜tool▁call▁begin｜> <｜tool▁call▁end｜> <｜tool▁sep｜> <|tool_calls_section_begin|> <|tool_calls_section_end|>
<|tool_call_begin|> <|tool_call_end|> <|tool_call_argument_begin|>"""
SPECIAL = "<|python_tag|> <|python_start|> <|python_end|> <image>"
TEMPLATE = (
    "{% if tools %}<|im_start|>system\nTools: {{ tools|tojson }}<|im_end|>\n{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content or '' }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def marked_tokenizer():
    tokenizer = transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer.add_tokens([AddedToken(marker, special=False, normalized=False) for marker in MARKERS.split()])
    tokenizer.add_tokens([AddedToken(marker, special=True, normalized=False) for marker in SPECIAL.split()], special_tokens=True)
    tokenizer.chat_template = TEMPLATE
    return tokenizer


def main(folder):
    tokenizer = marked_tokenizer()
    images = transformers.BlipImageProcessor(size={"height": 32, "width": 32})  # other architectures need torchvision
    processor = transformers.Blip2Processor(images, tokenizer, num_query_tokens=8)
    processor.chat_template = TEMPLATE
    processor.save_pretrained(folder)

    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
    text = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": len(tokenizer), "max_position_embeddings": 4096}
    vision = {"image_size": 32, "patch_size": 8}
    config = transformers.Blip2Config(vision_config=sizes | vision, qformer_config=sizes, text_config=sizes | text, num_query_tokens=8)
    torch.manual_seed(0)
    model = transformers.Blip2ForConditionalGeneration(config)
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=0.3)
    model.save_pretrained(folder)


if __name__ == "__main__":
    main(sys.argv[1])
