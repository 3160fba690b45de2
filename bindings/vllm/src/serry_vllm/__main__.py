"""``python -m serry_vllm`` runs the ``serry-vllm`` command."""

from ._command import main

if __name__ == "__main__":
    main()
