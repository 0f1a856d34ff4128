cmake_minimum_required(VERSION 3.16)
project(engram CXX)
set(CMAKE_CXX_STANDARD 17)
find_package(mneme 0.4 REQUIRED)

add_executable(engram engram.cpp)
target_link_libraries(engram PRIVATE mneme::mneme)

add_executable(engram_static engram.cpp)
target_link_libraries(engram_static PRIVATE mneme::static)
