package broken

// names lists the mutations. It is empty here; a build overlay replaces this file with one that has the names.
var names []string
