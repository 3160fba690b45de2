import pathlib
import runpy
import types

routes = types.SimpleNamespace(**runpy.run_path(pathlib.Path(__file__).parents[1] / "engine_routes.py"))

OLD = """
@router.post("/sleep")
def sleep(): return os.environ.get("/no/route")
class ChatRequest(Base):
    model: str
"""
NEW = f"""{OLD}    peer_address: str | None = None
    _private: int
class ChatResponse(Base):
    output: str
@app.api_route(os.environ.get("ROUTE", "/v1/images"), methods=["POST"])
def images(): pass
router.add_api_route("/v1/responses/{{id}}/items", items)
"""


def test_new_routes_and_fields_are_reported(tmp_path):
    for name, source in ("old", OLD), ("new", NEW):
        (tmp_path / name / "entrypoints/openai").mkdir(parents=True)
        (tmp_path / name / "entrypoints/openai/server.py").write_text(source)
    old, new = routes.read(tmp_path / "old"), routes.read(tmp_path / "new")
    assert old == ({"/sleep"}, {"ChatRequest.model"})
    assert [line.split(";")[0] for line in routes.news(old, new)] == [
        "new route /v1/images: closed",
        "new route /v1/responses/{id}/items: passes through the proxy",
        "new field ChatRequest.peer_address: the proxy passes it on",
    ]
