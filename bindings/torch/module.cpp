// The Python module _torch: what the package serry is made of. Everything that may wait does so without the GIL.
#include "backend.hpp"
#include "callbacks.hpp"
#include "lane_steps_module.hpp"
#include "steps_module.hpp"
#include "store.hpp"

#include <torch/csrc/utils/pybind.h>

#include <pybind11/chrono.h>

#include <sys/syscall.h>
#include <unistd.h>

namespace py = pybind11;

namespace serry {

namespace {

using NoGil = py::call_guard<py::gil_scoped_release>;

py::handle error_of; // of errors.py; makes the exceptions that know who was lost. It lives as long as the process

// ranks is a mask as a Python int: bit r is rank r.
py::object mask(const uint64_t (&words)[SERRY_MAX_RANKS / 64]) {
  return py::reinterpret_borrow<py::object>(reinterpret_cast<PyObject*>(&PyLong_Type))
      .attr("from_bytes")(py::bytes(reinterpret_cast<const char*>(words), sizeof words), "little");
}

py::dict facts(const serry_error& e) {
  using namespace py::literals;
  return py::dict("code"_a = e.code, "rank"_a = e.rank, "peer"_a = e.peer, "operation"_a = e.op, "epoch"_a = e.epoch,
                  "lost"_a = mask(e.lost), "text"_a = std::string(e.text));
}

void translate(std::exception_ptr p) {
  try {
    std::rethrow_exception(std::move(p));
  } catch (const Lost& lost) {
    const py::object e = error_of(lost.error->code, lost.what_without_backtrace(), facts(*lost.error));
    PyErr_SetObject(py::type::handle_of(e).ptr(), e.ptr());
  }
}

void start(const std::string& path, const py::function& errors) {
  error_of = errors.inc_ref();
  const py::gil_scoped_release free;
  load(path);
  lib.set_interrupt(interrupted);
  lib.gpu_on_exhaustion(empty_cache);
}

py::dict info(const Backend& b) {
  using namespace py::literals;
  const auto i = b.info();
  return py::dict("rank"_a = i.rank, "ranks"_a = i.ranks, "capacity"_a = i.capacity, "incarnation"_a = i.incarnation, "epoch"_a = i.epoch,
                  "active"_a = mask(i.active), "id"_a = i.id, "continues"_a = i.mode == SERRY_CONTINUE, "timeout"_a = i.timeout);
}

const serry_result& outcome(Outcome& w) {
  const py::gil_scoped_release free;
  return w.outcome();
}

// lost are the ranks of the group that took no part.
py::tuple lost(Outcome& w) {
  const auto& r = outcome(w);
  py::list absent;
  for (int i = 0; i < w.ranks; i++)
    if (!(r.active[i / 64] >> i % 64 & 1)) absent.append(i);
  return py::tuple(absent);
}

// boundary lets newcomers in, and returns who came. attach is called if one enters, and returns the bytes for it.
py::object boundary(Backend& b, const py::object& attach, Milliseconds timeout) {
  struct Ask {
    const py::object& attach;
    std::exception_ptr failed;
  } ask{attach, nullptr};
  const auto call = [](void* arg, void (*give)(void*, const void*, size_t), void* to) {
    const py::gil_scoped_acquire gil;
    auto& ask = *static_cast<Ask*>(arg);
    try {
      const py::bytes bytes = ask.attach();
      const std::string_view v = bytes;
      give(to, v.data(), v.size());
    } catch (...) {
      ask.failed = std::current_exception();
    }
  };
  may_wait();
  const auto world = b.world();
  const auto group = world->group;
  uint64_t count = 0;
  uint32_t joined = 0;
  int code;
  auto e = SERRY_INIT(serry_error);
  {
    const py::gil_scoped_release free;
    Order::drain({group, 0});
    const auto limit = timeout.count() > 0 ? nanoseconds(timeout) : world->timeout;
    code = lib.boundary(group, attach.is_none() ? nullptr : +call, &ask, limit, &count, &joined, &e);
  }
  if (ask.failed) std::rethrow_exception(ask.failed);
  check(code, e);
  if (!joined) return py::int_(0);
  world->entry = count;
  world->grown();
  return mask(about(group).joined);
}

// admit is a Boundary for who wants certain ranks back, as masks: see serry_admit.
py::object admit(Backend& b, const py::int_& wanted, Milliseconds timeout) {
  may_wait();
  uint64_t ranks[SERRY_MAX_RANKS / 64];
  const py::bytes little = wanted.attr("to_bytes")(sizeof ranks, "little");
  const std::string_view bytes = little;
  std::copy(bytes.begin(), bytes.end(), reinterpret_cast<char*>(ranks));
  auto e = SERRY_INIT(serry_error);
  const auto world = b.world();
  {
    const py::gil_scoped_release free;
    Order::drain({world->group, 0});
    check(lib.admit(world->group, ranks, nanoseconds(timeout), &e), e);
  }
  world->grown();
  return mask(ranks);
}

py::bytes attached(const Backend& b) {
  std::string s(lib.attached(b.world()->group, nullptr, 0), '\0');
  lib.attached(b.world()->group, s.data(), s.size());
  return s;
}

py::dict resume(Backend& b, bool discard_messages) {
  using namespace py::literals;
  may_wait();
  auto now = SERRY_INIT(serry_result);
  auto e = SERRY_INIT(serry_error);
  {
    const py::gil_scoped_release free;
    Order::drain(b.key());
    check(lib.resume(b.handle(), &now, &e), e);
    if (b.stopping().continues) b.recount(), b.attendance().resume(now);
    b.stopping().resumed(now.epoch);
    b.forgiven().clear();
    if (discard_messages) check(lib.discard_messages(b.handle(), &e), e);
  }
  b.numbering().to_torch(now);
  return py::dict("epoch"_a = now.epoch, "active"_a = mask(now.active));
}

py::object next_event(const Backend& b, Milliseconds timeout) {
  using namespace py::literals;
  auto v = SERRY_INIT(serry_event);
  auto e = SERRY_INIT(serry_error);
  int code;
  {
    const auto world = b.world();
    const py::gil_scoped_release free;
    code = lib.next_event(world->group, std::max<int64_t>(nanoseconds(timeout), 1), &v, &e);
  }
  if (code == SERRY_ERR_TIMEOUT) return py::none();
  check(code, e);
  return py::dict("over"_a = v.over != 0, "epoch"_a = v.epoch, "active"_a = mask(v.active), "lost"_a = mask(v.lost), "joined"_a = mask(v.joined),
                  "time"_a = v.time * 1e-9, "why"_a = std::string(v.why));
}

// text is what one of the library's functions has to say of a world, however long that is.
std::string text(const Backend& b, decltype(lib.status) of) {
  std::string s;
  auto e = SERRY_INIT(serry_error);
  for (size_t n = 4096; s.size() < n;) {
    s.resize(n);
    n = of(b.world()->group, s.data(), s.size(), &e);
    if (n == 0) check(e.code, e);
    if (n <= s.size()) s.resize(n);
  }
  return s.c_str();
}

py::object waiting(const Backend& b) {
  uint64_t ranks[SERRY_MAX_RANKS / 64] = {};
  auto e = SERRY_INIT(serry_error);
  check(lib.waiting(b.world()->group, ranks, &e), e);
  return mask(ranks);
}

// mirror has ranks, a tensor as Options wants it, show who is active from now on. It is kept as long as the group.
void mirror(Backend& b, const at::Tensor& ranks) {
  auto e = SERRY_INIT(serry_error);
  check(lib.mirror(b.handle(), ranks.mutable_data_ptr<int32_t>(), static_cast<uint32_t>(ranks.numel()), &e), e);
  b.keep(ranks);
}

} // namespace

void add_break(std::function<void()> replay) {
  const py::gil_scoped_acquire gil;
  py::module_::import("serry._graphs").attr("add_break")(py::cpp_function([replay = std::move(replay)] { replay(); }, NoGil()));
}

void refuse_capture() {
  const py::gil_scoped_acquire gil;
  TORCH_CHECK(false, py::module_::import("serry._graphs").attr("NOT_A_BREAK").cast<std::string>());
}

// They run on the main thread only, so others need not ask for the GIL.
int interrupted() noexcept {
  if (syscall(SYS_gettid) != getpid() || !Py_IsInitialized()) return 0;
  const py::gil_scoped_acquire gil;
  const bool before = std::exchange(handling, true);
  const int raised = PyErr_CheckSignals();
  handling = before;
  const auto destroyed = std::exchange(World::destroyed_in_handler, {});
  if (raised == 0) {
    for (const auto g : destroyed) {
      const py::gil_scoped_release released;
      lib.abort(g, "a signal handler destroyed the group", nullptr);
    }
    return 0;
  }
  interruption = std::make_exception_ptr(py::error_already_set());
  return 1;
}

PYBIND11_MODULE(TORCH_EXTENSION_NAME, m) {
  py::module_::import("torch.distributed");
  py::register_exception_translator(translate);
  m.def("start", start);
  m.def("stream_of", [](c10::Device device) { return stream_handle(current_stream(device)); });
  m.def("raise_interruption", raised);
  m.def("allocator", [] { return reinterpret_cast<uintptr_t>(LentMemory::allocator()); });
  m.def("program_handles_losses", [] { Stopping::program_handles_losses = true; });
  m.def("abort_all", &World::abort_all, NoGil());
  m.def("leave_all", [](double seconds) {
    World::leave_all(static_cast<int64_t>(seconds * 1e9));
    Callback::end(std::chrono::seconds(1));
    interruption = nullptr; // Python is there to destroy it, as yet
  }, NoGil());

  py::class_<Meeting>(m, "Meeting")
      .def(py::init<c10::intrusive_ptr<c10d::Store>>())
      .def_property_readonly("address", [](const Meeting& x) { return reinterpret_cast<uintptr_t>(x.table()); });

  py::class_<Outcome, c10d::Work, c10::intrusive_ptr<Outcome>>(m, "Work")
      .def_property_readonly("active", [](Outcome& w) { return mask(outcome(w).active); })
      .def_property_readonly("epoch", [](Outcome& w) { return outcome(w).epoch; })
      .def_property_readonly("lost", lost);
  py::class_<Ended, Outcome, c10::intrusive_ptr<Ended>>(m, "EndedWork");
  py::class_<Pending, Outcome, c10::intrusive_ptr<Pending>>(m, "PendingWork")
      .def_property_readonly("_groups", [](const Pending& w) { return w.group.second ? std::vector{w.group} : std::vector<GroupKey>{}; });
  py::class_<Several, c10d::Work, c10::intrusive_ptr<Several>>(m, "CoalescedWork").def_property_readonly("_groups", &Several::groups);
  bind_callbacks(m);

  py::enum_<serry_mode>(m, "Mode").value("DEFAULT", SERRY_DEFAULT_MODE).value("CONTINUE", SERRY_CONTINUE).value("RAISE", SERRY_RAISE);
  py::enum_<Choice>(m, "Choice").value("NONE", Choice::None).value("GO_ON", Choice::GoOn).value("STOP", Choice::Stop);
  py::class_<Settings>(m, "Settings")
      .def(py::init())
      .def_readwrite("name", &Settings::name)
      .def_readwrite("timeout", &Settings::timeout)
      .def_readwrite("mode", &Settings::mode)
      .def_readwrite("choice", &Settings::choice)
      .def_readwrite("capacity", &Settings::capacity)
      .def_readwrite("rejoin", &Settings::rejoin)
      .def_readwrite("peers", &Settings::peers)
      .def_readwrite("via", &Settings::via)
      .def_readwrite("keep", &Settings::keep)
      .def_readwrite("store_port", &Settings::store_port)
      .def_readwrite("load_experts", &Settings::load_experts)
      .def_readwrite("engine", &Settings::engine);
  py::class_<Backend, c10d::Backend, c10::intrusive_ptr<Backend>>(m, "Backend" SERRY_DESTROY_WITHOUT_GIL)
      .def_static("join", &Backend::join, NoGil())
#ifdef C10D_BACKEND_HAS_RECONFIGURE
      .def_static("apart", &Backend::apart)
#endif
      .def("rejoin", &Backend::rejoin, NoGil())
      .def("group", &Backend::group, NoGil())
      .def("mark_in_mesh", [](Backend& b) { b.stopping().in_mesh = true; })
      .def("mark_sharded", [](Backend& b) { b.stopping().sharded = true; })
      .def("mark_spans_shards", [](Backend& b) { b.stopping().spans_shards = true; })
      .def("info", info)
      .def("perform_nocolor_split", [](Backend&, const py::object&) {}) // new_group calls it on non-members, which take no part here
      .def("get_error", &Backend::getError) // torch shows it to Python for NCCL alone
      .def("boundary", boundary)
      .def("admit", admit, py::arg("ranks"), py::arg("timeout") = Milliseconds(0))
      .def("leave", [](Backend& b, Milliseconds t) { b.world()->leave(nanoseconds(t)); }, NoGil())
      .def("resume", resume, py::arg("discard_messages") = false)
      .def("forgive", [](Backend& b, const std::vector<int>& lost, uint64_t epoch) {
        b.forgiven().set(lost, b.getRank(), epoch);
      })
      .def_property_readonly("has_unraised_loss", [](Backend& b) { return b.forgiven().unraised(); })
      .def("next_event", next_event)
      .def("status", [](const Backend& b) { return text(b, lib.status); }, NoGil())
      .def("invite", [](const Backend& b) { return text(b, lib.invite); }, NoGil())
      .def("waiting", waiting)
      .def("mirror", mirror)
      .def("attached", attached)
      .def("failure", [](const Backend& b) -> py::object {
        const auto e = b.failure();
        return e ? facts(*e) : py::object(py::none());
      })
      .def_property_readonly("settings", [](const Backend& b) { return b.settings(); })
      .def_property_readonly("labels", &Backend::labels)
      .def_property_readonly("entry", &Backend::entry)
      .def_property_readonly("is_subgroup", &Backend::is_subgroup)
      .def_property_readonly("stops", [](Backend& b) { return b.stopping().stops(); })
      .def_property_readonly("stopped", [](Backend& b) { return b.stopping().has_loss() && b.stopping().stops(); })
      .def_property_readonly("handle", &Backend::handle)
      .def_property_readonly("open", &Backend::open)
      .def_property_readonly("ranks", &Backend::size_now)
      .def_property_readonly("replacement", [](const Backend& b) { return b.world()->replacement; })
      .def_property_readonly("entered", [](const Backend& b) { return b.world()->boundary; });
  bind_steps(m, mask);
  bind_lane_steps(m);
}

} // namespace serry
