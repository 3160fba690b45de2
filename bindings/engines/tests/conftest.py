import pytest

pytest.register_assert_rewrite("kills")


def pytest_configure(config):
    config.addinivalue_line("markers", "long: needs the engines; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"
