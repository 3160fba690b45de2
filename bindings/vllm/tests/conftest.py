import pytest
from resuming import run


def pytest_configure(config):
    config.addinivalue_line("markers", "long: takes minutes; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"


@pytest.fixture(scope="session")
def resume_model(tmp_path_factory):
    """The folder of the tiny model for the tests of continued streams."""
    folder = tmp_path_factory.mktemp("model")
    run("model.py", folder)
    return str(folder)
