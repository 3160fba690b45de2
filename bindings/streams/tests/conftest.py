def pytest_configure(config):
    config.addinivalue_line("markers", "long: needs the network; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"
