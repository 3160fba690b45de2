"""``python -m serry`` runs the ``serry`` command."""

from _serry_command import main

if __name__ == "__main__":
    main()
