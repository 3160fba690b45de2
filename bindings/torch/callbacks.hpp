// The native half of serry/_callbacks.py.
#pragma once

#include "work.hpp"

#include <torch/csrc/jit/python/pybind_utils.h>

namespace serry {

inline void bind_callbacks(pybind11::module_& m) {
  namespace py = pybind11;
  using Future = torch::jit::PythonFutureWrapper;
  m.def("alias_future", [](Future& alias, const Future& future) { alias.fut = future.fut; });
  m.def("future_like", [](const Future& future) { return std::make_shared<Future>(future.fut->createInstance(c10::PyObjectType::get())); });
  py::class_<Order::Reservation>(m, "Reservation")
      .def(py::init<std::vector<GroupKey>>())
      .def_property_readonly("first", &Order::Reservation::first)
      .def("__enter__", &Order::Reservation::enter)
      .def("__exit__", [](Order::Reservation& r, const py::args&) { r.exit(); });
}

} // namespace serry
